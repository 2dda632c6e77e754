// The one verdict on the cluster. It is that of `quipu doctor`, unless that may be outdated.

import { call, messageOf } from './calls.js'
import { page } from './page.js'

/**
 * @import {Message} from './calls.js'
 * @typedef {object} Diagnosis
 * @property {Message} [found] The response of FindProblems.
 * @property {string} [error] The reason why there is none.
 * @property {string} nodes The state of the nodes when the page asked.
 * @property {number} askedMs
 * @typedef {{kind: 'ok' | 'bad' | 'unknown', summary: string, findings: Message[]}} Verdict
 */

// The doctor waits some seconds for elections, so a diagnosis is often that old.
const AGE_MAX_MS = 30_000

/** @type {Diagnosis | undefined} */
let last

/** @param {Message} cluster */
export const stateOfNodes = ({ nodes, offline_partitions }) =>
  `${nodes.map((/** @type {Message} */ node) => node.alive)} ${offline_partitions > 0}`

/** Asks the doctor. */
export async function diagnose() {
  const asked = { nodes: stateOfNodes(page.cluster), askedMs: Date.now() }
  last = await call('ClusterService/FindProblems')
    .then(found => ({ ...asked, found }), error => ({ ...asked, error: messageOf(error) }))
}

/**
 * @param {Diagnosis | undefined} diagnosis
 * @param {{cluster: Message | null, silence: string}} state
 * @param {number} nowMs
 * @returns {Verdict}
 */
export function verdictOf(diagnosis, { cluster, silence }, nowMs) {
  /** @type {(summary: string) => Verdict} */
  const unknown = summary => ({ kind: 'unknown', summary, findings: [] })
  if (silence) return unknown('The state of the cluster is unknown.')
  if (diagnosis?.error) return unknown(`The search for problems has failed: ${diagnosis.error}`)
  if (!cluster || !diagnosis?.found || nowMs - diagnosis.askedMs > AGE_MAX_MS) {
    return unknown('Looking for problems…')
  }
  const { ok, summary, findings } = diagnosis.found
  if (ok && diagnosis.nodes !== stateOfNodes(cluster)) return unknown('Looking for problems…')
  return { kind: ok ? 'ok' : 'bad', summary, findings }
}

export const verdict = () => verdictOf(last, page, Date.now())

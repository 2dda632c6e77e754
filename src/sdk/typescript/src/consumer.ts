/** The loop of a consumer, which passes the records of a member to the application. */

import { hostname } from 'node:os'

import { create } from '@bufbuild/protobuf'

import { ConsumeJoinSchema } from '../v1/log_pb.js'
import { ensureGroup } from './admin.ts'
import { checked } from './errors.ts'
import { Member } from './member.ts'
import { type Place, specOf } from './position.ts'
import { type Codec, type ConsumerRecord, decode, describeGap, type Gap } from './records.ts'
import type { Session } from './session.ts'
import { nextTurn } from './waiting.ts'

/** The time after which a busy loop lets its commits out, and signals and revocations in. */
const TURN_MS = 5

export interface ConsumeOptions {
  /** The name of the group. It is created if it does not exist. */
  group: string
  /** Further topics or patterns that this member reads, with the same codec. */
  moreTopics?: string[]
  /** The first record of each topic that is new to the group. The default is `earliest`. */
  start?: Place
  /** The time for one record or batch, after which other members repeat it. 5 minutes. */
  processingTimeoutMs?: number
  /** Is called if records were deleted before the group read them. The default logs a warning. */
  onGap?: (gap: Gap) => void | Promise<void>
  /** Ends the loop after its current record, which is committed. */
  signal?: AbortSignal
}

export interface BatchOptions extends ConsumeOptions {
  /** The maximum length of a batch. The default and the limit are 500. */
  maxRecords?: number
  /** How long an incomplete batch waits for more records. The default is 0. */
  maxWaitMs?: number
}

export async function* consume<T, Item>(
  session: Session,
  topic: string,
  codec: Codec<T, never>,
  options: BatchOptions,
  itemOf: (records: ConsumerRecord<T>[]) => Item,
): AsyncGenerator<Item, void> {
  const { group, moreTopics = [], start = 'earliest', processingTimeoutMs = 300_000 } = options
  const { onGap = (gap) => session.logger.warn(`quipu: ${describeGap(gap)}`) } = options
  const maxRecords = checked('maxRecords', options.maxRecords ?? 500, 1, 500)
  const maxWaitMs = checked('maxWaitMs', options.maxWaitMs ?? 0, 0, processingTimeoutMs / 2)
  checked('processingTimeoutMs', processingTimeoutMs, 1_000, 86_400_000)
  const topics = [topic, ...moreTopics]
  using loop = session.enterLoop(options.signal)
  const { stopped } = loop
  try {
    await ensureGroup(session.connection, group, { topics, start }, stopped)
  } catch (error) {
    if (stopped.aborted) return
    throw error
  }
  const clientId = `node-${hostname()}-${process.pid}`
  const join = { group, topics, start: specOf(start), processingTimeoutMs, clientId }
  await using member = new Member(session.connection, create(ConsumeJoinSchema, join))
  let turnEndsAt = 0
  let batchDueAt: number | undefined
  for (member.finish(); !stopped.aborted; member.finish()) {
    const now = performance.now()
    if (now > turnEndsAt) {
      await nextTurn()
      turnEndsAt = performance.now() + TURN_MS
      continue
    }
    const buffered = maxWaitMs > 0 ? member.bufferedRecords : 0
    if (buffered > 0 && buffered < maxRecords && now < (batchDueAt ??= now + maxWaitMs)) {
      await member.changes.wait(batchDueAt - now, stopped)
      continue
    }
    batchDueAt = undefined
    const next = member.take(maxRecords, (from, record) => decode(from, record, record, codec))
    if (!Array.isArray(next)) await onGap(next)
    else if (next.length > 0) yield itemOf(next)
    else await member.changes.wait(Infinity, stopped)
  }
}

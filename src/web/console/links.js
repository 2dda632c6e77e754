// The screen of links: topics of other clusters that this one mirrors.

import { mayChange } from './access.js'
import { call, callPages } from './calls.js'
import { report } from './dialog.js'
import { button, h, link as linkTo, table, terminal } from './elements.js'
import { rateOf } from './metrics.js'
import { opens, page } from './page.js'
import { bandwidth, between, count, duration, some, someOf, sum } from './text.js'

// A mirror of a busy topic is always a moment behind.
const LIVE_LAG_MS = 5000
const WAITING = ['BEHIND', 'CONNECTING', 'PAUSED', 'NO_TOPICS']

const behind = parts =>
  sum(parts, part => between(part.end_offset, part.origin_high_watermark, part.skips))

// Returns the worst state of partitions.
function stateOf(parts, paused = false) {
  const isLive = part => part.state === 'MIRROR_STATE_BEHIND' && part.lag_ms < LIVE_LAG_MS
  const states = parts.map(part => isLive(part) ? 'LIVE' : part.state.replace('MIRROR_STATE_', ''))
  const worst = paused
    ? 'PAUSED'
    : states.find(state => state !== 'LIVE') ?? (states.length > 0 ? 'LIVE' : 'NO_TOPICS')
  const kind = worst === 'LIVE' ? 'ok' : WAITING.includes(worst) ? 'warn' : 'bad'
  return h(`span.${kind}`, {}, worst.toLowerCase().replaceAll('_', ' '))
}

export async function links() {
  const { links } = await callPages('LinkService/ListLinks')
  const title = h('h1', {}, 'Links',
    h('small', {}, 'topics of other clusters that this one mirrors'))
  if (links.length === 0) return [title,
    h('p', {}, 'None. A link keeps read-only mirrors of topics, with the same offsets.'),
    terminal("quipu link create hq --from hq-1:7401 --topics '*'")]
  const all = await Promise.all(
    links.map(({ name }) => callPages('LinkService/DescribeLink', { name })))
  const picked = all.find(({ link }) => link.name === page.picked) ?? all[0]
  const row = ({ link, partitions }) => ({
    ...opens(link.name === picked.link.name, () => { page.picked = link.name }),
    cells: [
      h('b', {}, link.name),
      stateOf(partitions, link.paused),
      lag(partitions),
      bandwidth(rateOf('quipu_link_received_bytes_total', { link: link.name })),
      Number(link.rate_bytes) ? bandwidth(link.rate_bytes) : 'none',
      someOf(link.servers),
    ],
  })
  return [title,
    table([['Link'], ['State'], ['Lag', 'n'], ['Receives', 'n x'], ['Limit', 'n x'],
      ['From', 'w m x']], all.map(row)),
    describe(picked)]
}

// While the other cluster is silent, only the time grows.
function lag(parts) {
  if (parts.length === 0 || parts.some(part => part.last_contact_ms === undefined)) return 'unknown'
  const ms = Math.max(0, ...parts.map(({ lag_ms }) => lag_ms))
  if (behind(parts) > 0) return `${some(behind(parts), 'record')}, ${duration(ms)}`
  return ms < LIVE_LAG_MS ? 'none' : `up to ${duration(ms)}`
}

function lastContact(parts) {
  const ms = Math.max(...parts.map(part => part.last_contact_ms ?? Infinity))
  return ms === Infinity ? 'none yet' : `${duration(ms)} ago`
}

function describe(status) {
  const { link: { name, paused }, partitions, other_topics, origin_error: error } = status
  const lacking = [...status.existing_topics, ...status.third_party_topics]
  const pause = () =>
    call('LinkService/AlterLink', { name, paused: !paused }).then(page.draw, report)
  const row = ([topic, parts]) => ({ cells: [
    linkTo(topic, 'topic', topic),
    stateOf(parts),
    count(parts.length),
    count(sum(parts, part => between(0, part.end_offset, part.skips))),
    lag(parts),
    lastContact(parts),
  ] })
  return [
    error && h('div.note.bad', {}, error.message),
    mayChange('admin') && h('div.row', {}, button(paused ? 'Resume' : 'Pause', pause)),
    table([['Topic'], ['State'], ['Partitions', 'n x'], ['Records', 'n'], ['Lag', 'n'],
      ['Last answer', 'n x']],
      [...Map.groupBy(partitions, ({ topic }) => topic)].map(row),
      'The link copies no topic at the moment.'),
    lacking.length > 0
      && h('div.note.bad', {}, `Selected, but not mirrored: ${lacking.join(', ')}`),
    other_topics.length > 0 && h('p.dim', {}, `Not mirrored: ${other_topics.join(', ')}`),
    terminal('quipu link status', [name]),
  ]
}

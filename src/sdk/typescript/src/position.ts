/** The points at which reading begins and ends. `proto/positions.json` has the text form. */

import { create, type MessageInitShape } from '@bufbuild/protobuf'

import { LogBoundary, type OffsetSpecSchema, type Position, PositionSchema } from '../v1/log_pb.js'
import { checked, InvalidArgumentError } from './errors.ts'
import { millisecondsOf } from './records.ts'

/**
 * A point in a partition: one of its ends, an offset, or a time. A plain `Date` is an append time.
 * If the event times of the records are far from it, a reader warns, and a new group is refused.
 */
export type Place = 'earliest' | 'latest' | number | Date | NamedTime
export type NamedTime = { eventTime: Date } | { appendTime: Date }

type Spec = MessageInitShape<typeof OffsetSpecSchema>

const TEXT = new RegExp(
  String.raw`^(\d+:\d+(?:,\d+:\d+)*)?(?:@([\da-fA-F-]{36}))?` +
    String.raw`(?:\.key-((?:[\da-fA-F]{2})*))?(?:\.since-(\d+))?(\.lost)?$`,
)

export function specOf(place: Place): Spec {
  if (place === 'earliest') return { spec: { case: 'boundary', value: LogBoundary.EARLIEST } }
  if (place === 'latest') return { spec: { case: 'boundary', value: LogBoundary.LATEST } }
  if (place instanceof Date) {
    return { spec: { case: 'timeMs', value: millisecondsOf('a time', place) } }
  }
  if (typeof place === 'number') {
    const offset = checked('an offset', place, 0, Number.MAX_SAFE_INTEGER)
    return { spec: { case: 'offset', value: BigInt(offset) } }
  }
  if (typeof place === 'object' && 'eventTime' in place) {
    return { spec: { case: 'eventTimeMs', value: millisecondsOf('eventTime', place.eventTime) } }
  }
  if (typeof place === 'object' && 'appendTime' in place) {
    return { spec: { case: 'appendTimeMs', value: millisecondsOf('appendTime', place.appendTime) } }
  }
  const shown = JSON.stringify(place)
  throw new InvalidArgumentError(`use 'earliest', 'latest', an offset or a Date, not ${shown}`)
}

export function parsePosition(text: string): Position {
  const invalid = (): Error =>
    new InvalidArgumentError(
      `invalid position ${JSON.stringify(text)}: use that of a reader, or pairs such as "0:42,1:7"`,
    )
  const match = typeof text === 'string' && TEXT.exec(text)
  if (!match) throw invalid()
  const [, pairs, topicId, key, since = '0', lost] = match
  const position = create(PositionSchema, {
    topicId,
    key: key === undefined ? undefined : Buffer.from(key, 'hex'),
    readingSinceMs: BigInt(since),
    includesLostRecords: lost !== undefined,
  })
  for (const pair of pairs?.split(',') ?? []) {
    const [partition, offset] = pair.split(':').map(BigInt) as [bigint, bigint]
    if (partition >> 32n || offset >> 63n || Number(partition) in position.offsets) throw invalid()
    position.offsets[Number(partition)] = offset
  }
  if (position.readingSinceMs >> 63n) throw invalid()
  return position
}

export function formatPosition(position: Position): string {
  const { offsets, topicId, key, readingSinceMs, includesLostRecords } = position
  // An object lists its integer keys in ascending order.
  let text = Object.entries(offsets)
    .map((pair) => pair.join(':'))
    .join(',')
  if (topicId) text += `@${topicId}`
  if (key) text += `.key-${Buffer.from(key).toString('hex')}`
  if (readingSinceMs) text += `.since-${readingSinceMs}`
  return includesLostRecords ? `${text}.lost` : text
}

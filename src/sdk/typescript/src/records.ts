/** Records as applications see them, and their conversion to and from the messages of the API. */

import { create } from '@bufbuild/protobuf'

import type { ConsumeGap } from '../v1/log_pb.js'
import { type LogRecord, LogRecordSchema } from '../v1/record_pb.js'
import { checked, InvalidArgumentError, messageOf, QuipuError } from './errors.ts'

/** Bytes, or a string that stands for its UTF-8. */
export type Data = string | Uint8Array

/** Converts the values of a topic. Tombstones are `null`, and never reach a codec. */
export interface Codec<Read, Written = Read> {
  encode(value: Written): Data
  decode(bytes: Buffer): Read
}

const UTF8 = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true })

/** The default codec: values are sent as strings or bytes, and read as bytes. */
export const raw: Codec<Buffer, Data> = { encode: (value) => value, decode: (bytes) => bytes }

/** Values are UTF-8 text. */
export const text: Codec<string> = { encode: (value) => value, decode: (it) => UTF8.decode(it) }

/** Values are JSON. `validate` can check each value that is read, like `parse` of a Zod schema. */
export function json<T = unknown>(validate = (value: unknown) => value as T): Codec<T> {
  return {
    encode: (value) => JSON.stringify(value),
    decode: (bytes) => validate(JSON.parse(text.decode(bytes))),
  }
}

/** A record to send. A record that was read is one, too. */
export interface ProducerRecord<T = Data> {
  /** Selects the partition, so that records with the same key keep their order. */
  key?: Data | null
  /** `null` is a tombstone, which deletes the key in a compacted topic. */
  value: T | null
  /** An object, or pairs if a name occurs several times. */
  headers?: Record<string, Data | null> | Iterable<readonly [string, Data | null]>
  /** The time of the event by the producer's clock. */
  eventTime?: Date
  /** Postpones the delivery by queues. Other readers receive the record immediately. */
  delayMs?: number
}

/** The place at which a record is stored. */
export interface RecordMetadata {
  partition: number
  offset: number
}

/** A record that was read. Its bytes share memory with the records that arrived with it. */
export interface ConsumerRecord<T = Buffer> extends RecordMetadata {
  topic: string
  key: Buffer | null
  /** `null` is a tombstone. */
  value: T | null
  /** The names and values in their order. `new Map(record.headers)` finds them by name. */
  headers: [string, Buffer | null][]
  /** The time at which the cluster stored the record. */
  time: Date
  /** The time of the event by the producer's clock. */
  eventTime: Date | undefined
}

/** Offsets without records: they were deleted before they were read, or skipped. */
export interface Gap {
  topic: string
  partition: number
  fromOffset: number
  /** The offset at which reading continues. */
  toOffset: number
  /** True if the partition skipped the offsets after a recovery, a failover or a restore. */
  isSkip: boolean
  /** True if the consumer has read records that are now lost. */
  followsLostRecords: boolean
}

/** Copies a record, so that the application can reuse its buffers. */
export function encode<T>(record: ProducerRecord<T>, codec: Codec<unknown, T>): LogRecord {
  if (record?.value === undefined) {
    throw new InvalidArgumentError('a record needs a value: send { value }, or null as a tombstone')
  }
  // A record that was read, and is sent again, has both.
  if ('partition' in record && !('offset' in record)) {
    throw new InvalidArgumentError('the partition is an option: send(record, { partition })')
  }
  const { key, value, headers = [], eventTime, delayMs } = record
  const encoded = create(LogRecordSchema)
  if (key != null) encoded.key = bytesOf('the key', key)
  if (value !== null) encoded.value = bytesOf('a value without a codec', codec.encode(value))
  if (eventTime) encoded.eventTimeMs = millisecondsOf('eventTime', eventTime)
  let pairs = Symbol.iterator in headers ? [...headers] : Object.entries(headers)
  if (delayMs) {
    const dueMs = Date.now() + checked('delayMs', delayMs, 0, Number.MAX_SAFE_INTEGER)
    // A job that is sent again still has the header of its earlier delay.
    pairs = [...pairs.filter(([name]) => name !== 'deliver-at-ms'), ['deliver-at-ms', `${dueMs}`]]
  }
  for (const [name, data] of pairs) {
    const value = data === null ? undefined : bytesOf(`the header ${name}`, data)
    encoded.headers.push({ $typeName: 'quipu.v1.Header', name, value })
  }
  return encoded
}

/** Returns an upper limit for the size of an encoded record. */
export function sizeOf({ key, value, headers }: LogRecord): number {
  let bytes = 32 + (key?.length ?? 0) + (value?.length ?? 0)
  for (const it of headers) bytes += 16 + Buffer.byteLength(it.name) + (it.value?.length ?? 0)
  return bytes
}

export function decode<T>(
  { topic, partition }: { topic: string; partition: number },
  at: { offset: bigint; appendTimeMs: bigint },
  record: Omit<LogRecord, '$typeName'>,
  codec: Codec<T, never>,
): ConsumerRecord<T> {
  let value: T | null
  try {
    value = record.value ? codec.decode(record.value as Buffer) : null
  } catch (cause) {
    const place = `${topic}/${partition} at offset ${at.offset}`
    throw new QuipuError(`cannot decode the record of ${place}: ${messageOf(cause)}`, { cause })
  }
  // Responses are parsed from a Buffer, so their parts are Buffers.
  return {
    topic,
    partition,
    offset: Number(at.offset),
    key: (record.key as Buffer) ?? null,
    value,
    headers: record.headers.map((it) => [it.name, (it.value as Buffer) ?? null]),
    time: new Date(Number(at.appendTimeMs)),
    eventTime: record.eventTimeMs === undefined ? undefined : new Date(Number(record.eventTimeMs)),
  }
}

export function bytesOf(what: string, data: Data): Buffer {
  if (typeof data === 'string' || data instanceof Uint8Array) return Buffer.from(data)
  throw new InvalidArgumentError(`${what} must be a string or a Uint8Array, not ${typeof data}`)
}

export function millisecondsOf(what: string, time: Date): bigint {
  if (time instanceof Date && !Number.isNaN(time.getTime())) return BigInt(time.getTime())
  throw new InvalidArgumentError(`${what} must be a valid Date, not ${String(time)}`)
}

export function gapOf(topic: string, partition: number, gap: ConsumeGap): Gap {
  const { isSkip, followsLostRecords } = gap
  const offsets = { fromOffset: Number(gap.fromOffset), toOffset: Number(gap.toOffset) }
  return { topic, partition, ...offsets, isSkip, followsLostRecords }
}

export function describeGap({ topic, partition, fromOffset, toOffset, isSkip }: Gap): string {
  const name = `${topic}/${partition}`
  return isSkip
    ? `${name} was recreated or may have lost records, and continues at offset ${toOffset}`
    : `the records of ${name} from offset ${fromOffset} to ${toOffset - 1} were deleted ` +
        'before they were read'
}

/** Returns the lower 31 bits of MurmurHash2 with Kafka's seed. All clients place keys by it. */
export function hashKey(key: Buffer): number {
  const mix = (word: number): number => Math.imul(word, 0x5bd1e995)
  const rest = key.length % 4
  let hash = 0x9747b28c ^ key.length
  for (let at = 0; at + 4 <= key.length; at += 4) {
    const word = mix(key.readInt32LE(at))
    hash = mix(hash) ^ mix(word ^ (word >>> 24))
  }
  if (rest > 0) hash = mix(hash ^ key.readUIntLE(key.length - rest, rest))
  hash = mix(hash ^ (hash >>> 13))
  return (hash ^ (hash >>> 15)) & 0x7fffffff
}

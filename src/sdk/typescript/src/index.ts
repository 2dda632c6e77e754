/// <reference types="node" preserve="true" />
/// <reference lib="esnext.disposable" preserve="true" />

export type { GroupOptions, QueueOptions, TopicOptions } from './admin.ts'
export type { Method, Stream } from './channel.ts'
export { type Client, connect } from './client.ts'
export type { CallOptions } from './connection.ts'
export type { BatchOptions, ConsumeOptions } from './consumer.ts'
export {
  AlreadyExistsError,
  ClosedError,
  ConditionFailedError,
  ConflictError,
  InvalidArgumentError,
  NotFoundError,
  OutcomeUnknownError,
  PermissionDeniedError,
  QuipuError,
  StalePositionError,
  UnavailableError,
} from './errors.ts'
export type { NamedTime, Place } from './position.ts'
export type { Delivery, FailedRecord, Producer, ProducerOptions } from './producer.ts'
export { DeliveryError } from './producer.ts'
export type { Batch, FollowOptions, Reader, ReplayOptions } from './reader.ts'
export type { Codec, ConsumerRecord, Data, Gap, ProducerRecord, RecordMetadata } from './records.ts'
export { json, text } from './records.ts'
export type { ConnectOptions, Logger } from './settings.ts'
export type { Condition, Latest, SendOptions, Topic } from './topic.ts'
export { type Handler, type Job, Reject, Retry, type WorkOptions } from './worker.ts'

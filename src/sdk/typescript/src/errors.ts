/** The errors of the library. Each class calls for different handling. */

import { inspect } from 'node:util'

import { status, type StatusObject } from '@grpc/grpc-js'

/** The base class of the library's errors. */
export class QuipuError extends Error {
  override readonly name: string = this.constructor.name
  /** The node's reason, such as `UNKNOWN_TOPIC`. Empty if the error does not come from a node. */
  readonly reason: string

  constructor(message: string, options: ErrorOptions & { reason?: string } = {}) {
    super(message, options)
    this.reason = options.reason ?? ''
  }
}

/** An argument is invalid. The call had no effect. */
export class InvalidArgumentError extends QuipuError {}
/** The topic, partition, group or offset does not exist. */
export class NotFoundError extends QuipuError {}
/** A topic or group with this name exists. */
export class AlreadyExistsError extends QuipuError {}
/** The token is missing or invalid, or its user lacks a permission. */
export class PermissionDeniedError extends QuipuError {}
/** The state of the cluster does not allow the call. The call had no effect. */
export class ConflictError extends QuipuError {}
/** The condition of an append does not hold. Read the key again before you retry. */
export class ConditionFailedError extends ConflictError {}
/** The topic cannot continue a position. Discard the state built from it, and replay the topic. */
export class StalePositionError extends ConflictError {}
/** The cluster could not serve the call in time. The call had no effect. */
export class UnavailableError extends QuipuError {}
/** The cluster did not confirm a change in time. It may or may not have been applied. */
export class OutcomeUnknownError extends QuipuError {}
/** The client or the producer is closed. */
export class ClosedError extends QuipuError {}

const CLASSES: Partial<Record<string, typeof QuipuError>> = {
  CONDITION_FAILED: ConditionFailedError,
  STALE_POSITION: StalePositionError,
  OUTCOME_UNKNOWN: OutcomeUnknownError,
  PARTLY_STORED: OutcomeUnknownError,
  [status.INVALID_ARGUMENT]: InvalidArgumentError,
  [status.NOT_FOUND]: NotFoundError,
  [status.OUT_OF_RANGE]: NotFoundError,
  [status.ALREADY_EXISTS]: AlreadyExistsError,
  [status.UNAUTHENTICATED]: PermissionDeniedError,
  [status.PERMISSION_DENIED]: PermissionDeniedError,
  [status.FAILED_PRECONDITION]: ConflictError,
  [status.ABORTED]: ConflictError,
  [status.UNAVAILABLE]: UnavailableError,
  [status.RESOURCE_EXHAUSTED]: UnavailableError,
}

/** The codes with which gRPC reports a broken connection. */
const BROKEN = [
  status.CANCELLED,
  status.DEADLINE_EXCEEDED,
  status.INTERNAL,
  status.RESOURCE_EXHAUSTED,
  status.UNAVAILABLE,
  status.UNKNOWN,
]

/** Converts the status of a failed call to a node. */
export function fromStatus(cause: StatusObject, address: string): QuipuError {
  const [, reason, message] = /^([A-Z][A-Z_]+): (.*)$/s.exec(cause.details) ?? []
  if (reason && message) {
    return new (CLASSES[reason] ?? CLASSES[cause.code] ?? QuipuError)(message, { reason, cause })
  }
  const Class = BROKEN.includes(cause.code) ? OutcomeUnknownError : CLASSES[cause.code]
  const details = cause.details.replace(/^No connection .*?: |\. Resolution note.*/gs, '')
  return new (Class ?? QuipuError)(`${address}: ${details}`, { cause })
}

/** Returns true if the node has verified that no attempt of a call has stored its records. */
export function isNotStored(error: QuipuError): boolean {
  const cause = error.cause as Partial<StatusObject> | undefined
  return Boolean(cause?.metadata?.get('quipu-not-stored').length)
}

/** Returns true if the same call can succeed later. */
export function isTemporary(error: unknown): error is UnavailableError | OutcomeUnknownError {
  return error instanceof UnavailableError || error instanceof OutcomeUnknownError
}

export function reasonOf(error: unknown): string {
  return error instanceof QuipuError ? error.reason : ''
}

export function messageOf(error: unknown): string {
  if (error instanceof Error) return error.message
  return typeof error === 'string' ? error : inspect(error)
}

/** Returns a number that the application has passed, if it is an integer within its limits. */
export function checked(name: string, value: number, min: number, max = 2 ** 31 - 1): number {
  if (Number.isInteger(value) && min <= value && value <= max) return value
  const shown = inspect(value)
  throw new InvalidArgumentError(`${name} must be an integer from ${min} to ${max}, not ${shown}`)
}

/** Refuses an option that would have no effect. Plain JavaScript has no compiler to find it. */
export function checkOptions<T extends object>(options: T, ...names: (keyof T & string)[]): void {
  const isObject = typeof options === 'object' && options !== null
  const unknown = isObject && Object.keys(options).find((name) => !names.includes(name as never))
  if (unknown === undefined) return
  const fault = isObject ? `there is no option ${unknown}` : 'the options must be an object'
  throw new InvalidArgumentError(`${fault}: this call takes { ${names.join(', ')} }`)
}

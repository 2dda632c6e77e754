/** Creates topics, groups and queues. */

import type { DescMessage, MessageInitShape } from '@bufbuild/protobuf'

import { GroupMode, GroupService } from '../v1/group_pb.js'
import { TopicService } from '../v1/topic_pb.js'
import type { Method } from './channel.ts'
import type { Connection } from './connection.ts'
import { checked, ConflictError, NotFoundError } from './errors.ts'
import { AlreadyExistsError, PermissionDeniedError } from './errors.ts'
import { type Place, specOf } from './position.ts'

export interface TopicOptions {
  /** The default is that of the node, usually 1. */
  partitions?: number
  /** The default is 3, or 1 in a smaller cluster. */
  replicas?: number
  /** Further settings, such as `{ 'retention.ms': '7days' }`. */
  settings?: Record<string, string>
  /** Accepts an existing topic, which keeps its partitions and settings. */
  existOk?: boolean
}

interface SubscriptionOptions {
  /** A `*` matches any text. A queue delivers the first topic before the next one. */
  topics: string[]
  /** The default is `earliest`. */
  start?: Place
  /** A condition for the records, such as `region = 'eu'`. */
  filter?: string
  /** Accepts an existing group or queue, which keeps its settings. */
  existOk?: boolean
}

export interface GroupOptions extends SubscriptionOptions {
  /** The time after which an unresponsive member loses its partitions. 30 seconds. */
  sessionTimeoutMs?: number
}

export interface QueueOptions extends SubscriptionOptions {
  /** Delivers the records with the same key one at a time, in order. */
  keyed?: boolean
  /** The number of failures after which a job becomes a dead letter. The default is 20. */
  maxAttempts?: number
}

export function createTopic(
  connection: Connection,
  name: string,
  options: TopicOptions,
): Promise<void> {
  const request = {
    name,
    partitionCount: checked('partitions', options.partitions ?? 0, 0),
    replicationFactor: checked('replicas', options.replicas ?? 0, 0),
    config: options.settings,
  }
  const check = (): Promise<unknown> => connection.layoutOf(name)
  return createOnce(connection, TopicService.method.createTopic, request, options.existOk, check)
}

export function createGroup(
  connection: Connection,
  name: string,
  mode: GroupMode,
  options: GroupOptions & QueueOptions,
): Promise<void> {
  const { topics, filter, start = 'earliest', existOk } = options
  const request = {
    ...{ name, mode, topics, filter, start: specOf(start) },
    sessionTimeoutMs: checked('sessionTimeoutMs', options.sessionTimeoutMs ?? 0, 0),
    maxAttempts: checked('maxAttempts', options.maxAttempts ?? 0, 0),
  }
  const check = (): Promise<void> => checkGroup(connection, name, mode, topics)
  return createOnce(connection, GroupService.method.createGroup, request, existOk, check)
}

/** Creates a consumer group unless it exists. Looking first needs fewer permissions. */
export async function ensureGroup(
  connection: Connection,
  name: string,
  options: GroupOptions,
  signal: AbortSignal,
): Promise<void> {
  try {
    await checkGroup(connection, name, GroupMode.ORDERED, options.topics, signal)
  } catch (error) {
    if (!(error instanceof NotFoundError)) throw error
    await createGroup(connection, name, GroupMode.ORDERED, { ...options, existOk: true })
  }
}

/** `check` succeeds if an existing object can stand for the new one. */
async function createOnce<I extends DescMessage>(
  connection: Connection,
  method: Method<I, DescMessage>,
  request: MessageInitShape<I>,
  existOk: boolean | undefined,
  check: () => Promise<unknown>,
): Promise<void> {
  try {
    // An attempt without a response may have created it.
    const onUnknown = (): boolean => (existOk = true)
    await connection.call(method, request, { isRepeatable: true, onUnknown })
  } catch (error) {
    if (existOk && error instanceof AlreadyExistsError) await check()
    // A user who may only use the object runs the same program.
    else if (existOk && error instanceof PermissionDeniedError) {
      await check().catch(() => Promise.reject(error))
    } else throw error
  }
}

async function checkGroup(
  connection: Connection,
  name: string,
  mode: GroupMode,
  topics: string[],
  signal?: AbortSignal,
): Promise<void> {
  const method = GroupService.method.describeGroup
  const group = (await connection.call(method, { group: name }, { signal })).group!
  if (kindOf(group.mode) !== kindOf(mode)) {
    throw new ConflictError(`${name} exists and is a ${kindOf(group.mode)}, not a ${kindOf(mode)}`)
  }
  const existing = new Set(group.topics)
  if (mode !== GroupMode.ORDERED && existing.symmetricDifference(new Set(topics)).size > 0) {
    throw new ConflictError(
      `${name} exists and reads ${group.topics.join(', ')}, not ${topics.join(', ')}: ` +
        'change its topics with `quipu queue subscribe` or `quipu queue unsubscribe`',
    )
  }
  for (const topic of existing.difference(new Set(topics))) {
    connection.settings.logger.warn(
      `quipu: the group ${name} also reads ${topic}; ` +
        'if no member needs it, run `quipu group unsubscribe`',
    )
  }
}

function kindOf(mode: GroupMode): string {
  if (mode === GroupMode.KEYED_QUEUE) return 'keyed queue'
  return mode === GroupMode.QUEUE ? 'queue' : 'consumer group'
}

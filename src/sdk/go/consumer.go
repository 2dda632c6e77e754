package quipu

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"time"
)

// ConsumerConfig describes a member of a consumer group.
type ConsumerConfig struct {
	// Group is the name of the group. The group is created if it does not exist.
	Group string
	// Topics are the topics that this member reads. New ones are added to the group.
	Topics []string
	// Start is the first record of each topic that is new to the group. The default is [Earliest].
	Start Place
	// MaxRecords is the maximum length of a batch in [Client.ConsumeBatches]. 0 means 500. A batch
	// is also complete at about 32 MiB.
	MaxRecords int
	// MaxWait is how long an incomplete batch waits for more records.
	MaxWait time.Duration
	// ManualCommit turns automatic commits off: only [Client.Commit] commits records.
	ManualCommit bool
	// OnAssign is called with new partitions, before their first records. It can return the offsets
	// at which to begin. Other partitions begin at the group's committed offsets. An error ends the
	// loop. Like all callbacks, it runs in the goroutine of the loop, between two records.
	OnAssign func([]TopicPartition) (map[TopicPartition]int64, error)
	// OnRevoke is called with partitions that move to another member, and when the context ends. It
	// should finish and commit pending records.
	OnRevoke func([]TopicPartition)
	// OnLost is called instead of OnRevoke if other members may already have the partitions. It
	// should discard the pending records of these partitions, and only those.
	OnLost func([]TopicPartition)
	// ProcessingTimeout is the time that one record or batch may take. If it is exceeded, other
	// members take over the partitions and reprocess the record. 0 means 5 minutes.
	ProcessingTimeout time.Duration
	// OnGap is called if records were deleted before the group read them. By default, the client
	// logs a warning.
	OnGap func(Gap)
	// ReuseRecords lets each iteration overwrite the previous records with their keys, values and
	// headers, which saves allocating them. Copy whatever you keep beyond an iteration.
	ReuseRecords bool
}

// Consume returns an iterator over records, as a member of a consumer group. The members of a group
// share its partitions, and each member receives the records of a partition in order.
//
// Each iteration marks the previous record as processed, and the member commits it within 100 ms.
// So each record is processed at least once. If the loop ends with break or return, its last record
// is not committed.
//
// When the context ends or the client is closed, the loop ends without an error. The member then
// waits for its last commits, and leaves the group. It waits while the cluster is unavailable, so
// any error is final: for example [ErrNotFound], or [ErrConflict] if the group is a queue. The
// record is nil if there is an error.
func (c *Client) Consume(ctx context.Context, config ConsumerConfig) iter.Seq2[*Record, error] {
	config.MaxRecords = 1
	return func(yield func(*Record, error) bool) {
		yieldError(c, yield, c.consume(ctx, config, false, func(m *member, next step) bool {
			if !yield(&next.records[0], nil) {
				return false
			}
			for i := 0; ctx.Err() == nil && m.takeFollowing(&next); i++ {
				if !yield(&next.following[i], nil) {
					return false
				}
			}
			return true
		}))
	}
}

// ConsumeBatches is like [Client.Consume], but yields up to MaxRecords records at a time, and
// commits them together. A batch can mix partitions. The records of each partition are in order.
func (c *Client) ConsumeBatches(
	ctx context.Context, config ConsumerConfig,
) iter.Seq2[[]Record, error] {
	config.MaxRecords = cmp.Or(config.MaxRecords, batchRecordsMax)
	return func(yield func([]Record, error) bool) {
		yieldError(c, yield, c.consume(ctx, config, false, func(_ *member, next step) bool {
			return yield(next.records, nil)
		}))
	}
}

const batchRecordsMax = 500

// yieldError passes the final error to a loop. It logs the error if the loop ignores it.
func yieldError[T any](c *Client, yield func(T, error) bool, err error) {
	var nothing T
	if err != nil && yield(nothing, err) {
		c.log.Error("quipu: a loop has ended with an error", "error", describe(err))
		c.logs.flush()
	}
}

// Commit commits records of a consumer with ManualCommit, together with all earlier records of
// their partitions. It waits for the confirmation, for at most the client's timeout, or 10 seconds
// once the context of the loop has ended. Call it while the loop runs, or in OnRevoke. It takes no
// context, because it must work during a shutdown.
//
// After [ErrConflict] (a partition has moved) or [ErrOutcomeUnknown], some records may be
// redelivered. The others are committed, and the loop can continue.
func (c *Client) Commit(records ...Record) error {
	offsets := map[*partition]uint64{}
	for _, record := range records {
		if record.source == nil || !record.source.member.isManual {
			return newError(ErrInvalidArgument, "Commit needs records of a consumer with ManualCommit")
		}
		offsets[record.source] = max(offsets[record.source], uint64(record.Offset)+1)
	}
	for p, offset := range offsets {
		p.member.update(func(state *membership, now time.Time) { state.markProcessed(now, p, offset) })
	}
	ctx, cancel := context.WithTimeout(c.open, c.config.timeout)
	defer cancel()
	var failure error
	for p, offset := range offsets {
		failure = cmp.Or(failure, p.member.confirm(ctx, p, offset))
	}
	return failure
}

// consume passes records to process, until process returns false.
func (c *Client) consume(
	ctx context.Context, config ConsumerConfig, isTransactional bool,
	process func(*member, step) bool,
) error {
	if c.running.Err() != nil {
		// An empty loop would look like an empty topic.
		return errClientClosed
	}
	defer c.logs.flush()
	ctx, cancel := c.whileRunning(ctx)
	defer cancel()
	m, err := c.join(ctx, config, isTransactional)
	if err != nil {
		return unlessStopped(ctx, err)
	}
	defer m.leave()
	for ctx.Err() == nil {
		var next step
		m.update(func(state *membership, now time.Time) { next, err = state.take(now) })
		switch {
		case err != nil:
			return err
		case next.lost != nil:
			config.OnLost(namesOf(next.lost))
		case next.revoked != nil:
			config.OnRevoke(namesOf(next.revoked))
		case next.assigned != nil:
			offsets, err := config.OnAssign(namesOf(next.assigned))
			if err == nil {
				m.update(func(state *membership, _ time.Time) { err = state.start(next.assigned, offsets) })
			}
			if err != nil {
				return unlessStopped(ctx, err)
			}
		case next.gap != nil && config.OnGap != nil:
			config.OnGap(*next.gap)
		case next.gap != nil:
			c.log.Warn("quipu: "+next.gap.String(), "group", config.Group)
		case len(next.records) == 0:
			select {
			case <-m.changed:
			case <-time.After(next.wait):
			case <-ctx.Done():
			}
		case !process(m, next):
			return nil
		}
	}
	var lost, remaining []*partition
	m.update(func(state *membership, now time.Time) { lost, remaining = state.stop(now) })
	if len(lost) > 0 {
		config.OnLost(namesOf(lost))
	}
	if len(remaining) > 0 && config.OnRevoke != nil {
		config.OnRevoke(namesOf(remaining))
	}
	return nil
}

// unlessStopped returns nil if the end of the context has caused an error, because that is the
// regular end of a loop.
func unlessStopped(ctx context.Context, err error) error {
	if ctx.Err() != nil && !errors.Is(err, ErrClosed) {
		return nil
	}
	return err
}

package quipu

import (
	"context"
	"crypto/rand"
	"math"
	"slices"
	"sync"
	"time"

	pb "quipu/v1"
)

// fullBytes is the size at which Transform ends its transaction, because nodes limit the size of a
// request.
const fullBytes = 4 << 20

// transactionTime is the time after which Transform ends its transaction, in case the handler has
// become slow.
const transactionTime = time.Second

// Tx collects the changes of a transaction. They are sent to the cluster only when the transaction
// ends. A Tx accepts changes only until the function to which it is passed returns. A later change
// panics, because it would be lost, or stored with another record.
type Tx struct {
	// The calls of a handler in Transform share their changes, but each has a Tx of its own.
	changes *changes
	// hasEnded is protected by the mutex of the changes.
	hasEnded bool
}

// changes is the content of a transaction. Only an open Tx needs the mutex.
type changes struct {
	mu      sync.Mutex
	request pb.WriteRequest
	// batches has the last batch for each topic, and sizes has its size.
	batches    map[string]*pb.RecordBatch
	sizes      map[string]int
	bytes      int
	jobs       []*Job
	err        error
	isRepeated bool
}

func newChanges() *changes {
	return &changes{batches: map[string]*pb.RecordBatch{}, sizes: map[string]int{}}
}

// fill lets a function of the application add changes.
func (c *changes) fill(add func(*Tx) error) error {
	tx := &Tx{changes: c}
	defer func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		tx.hasEnded = true
	}()
	return add(tx)
}

func (c *changes) hasTimedOutJob() bool {
	return slices.ContainsFunc(c.jobs, func(job *Job) bool { return job.hasTimedOut.Load() })
}

// lock locks and returns the changes, unless the Tx has ended.
func (tx *Tx) lock() *changes {
	tx.changes.mu.Lock()
	if tx.hasEnded {
		tx.changes.mu.Unlock()
		panic("quipu: the transaction has ended: add all changes before its function returns")
	}
	return tx.changes
}

// Send adds a record to the transaction, and copies its bytes. An invalid record fails the
// transaction.
func (tx *Tx) Send(topic string, record Record) {
	c := tx.lock()
	defer c.mu.Unlock()
	size, err := record.prepare()
	if err != nil {
		c.err = err
		return
	}
	encoded := c.batches[topic].ProtoReflect().GetUnknown()
	if encoded == nil || c.sizes[topic]+size+recordOverhead > batchBytesMax {
		c.batches[topic], c.sizes[topic], encoded = &pb.RecordBatch{}, 0, nil
		c.request.Records = append(c.request.Records,
			&pb.ProduceRequest{Topic: topic, Batch: c.batches[topic]})
	}
	c.batches[topic].ProtoReflect().SetUnknown(record.appendTo(encoded, size))
	c.bytes += size + recordOverhead
	c.sizes[topic] += size + recordOverhead
}

// Ack acknowledges a job atomically with the other changes. If another worker has since leased the
// job, or the handler has exceeded its ProcessingTimeout, the transaction fails with [ErrConflict].
func (tx *Tx) Ack(job *Job) {
	c := tx.lock()
	defer c.mu.Unlock()
	c.request.Acks = append(c.request.Acks, &pb.AckRequest{Receipts: []string{job.receipt}})
	c.jobs = append(c.jobs, job)
}

// SetNumber lets a program safely retry the transaction after a restart, as an outbox relay does.
// The writer is a name that is stable across restarts, and the number increases with each
// transaction. A transaction with the same number as the last one and the same records succeeds
// but has no effect. One with other records or a lower number fails with [ErrConflict].
func (tx *Tx) SetNumber(writer string, number uint64) {
	c := tx.lock()
	defer c.mu.Unlock()
	if writer == "" {
		c.err = newError(ErrInvalidArgument, "the name of a writer must not be empty")
	}
	c.request.Writer, c.request.Number = writer, number
}

// IsRepeated reports, after Transact has returned, whether the changes had been stored before.
func (tx *Tx) IsRepeated() bool { return tx.changes.isRepeated }

// Transact calls a function once, and atomically stores the changes that it added to the
// transaction. If the function returns an error, Transact stores nothing and returns that error.
//
// After [ErrOutcomeUnknown], the changes may be stored. After any other error, they are not.
//
// Concurrent transactions that acknowledge jobs of the same worker share a call. If the cluster
// refuses one of them, the others still succeed.
func (c *Client) Transact(ctx context.Context, fill func(*Tx) error) error {
	pending := newChanges()
	if err := pending.fill(fill); err != nil {
		return err
	}
	if pending.claimForSharing(c) {
		return pending.jobs[0].writes.commit(ctx, pending)
	}
	return c.commit(ctx, call{}, pending)
}

// Transform stores results for each record of a group exactly once, until the context ends or the
// client is closed.
//
// The handler adds its results to a transaction, which also commits the offset of the record. Up to
// 500 records share a transaction. After a failure or a stop, the handler may receive these records
// again, but its results are stored only once. Transform waits while the cluster is unavailable. It
// returns the first error of the handler, and the other errors of [Client.Consume] and
// [Client.Transact].
//
// The handler's context ends ten seconds after ctx, so that the current record can finish.
func (c *Client) Transform(
	ctx context.Context, config ConsumerConfig, handler func(context.Context, Record, *Tx) error,
) error {
	running, cancel := c.whileRunning(ctx)
	defer cancel()
	committing, giveUp := afterStop(running)
	defer giveUp()

	var failure error
	config.MaxRecords, config.MaxWait = 1, 0
	err := c.consume(ctx, config, true, func(m *member, next step) bool {
		records := next.records
		pending := newChanges()
		var err error
		began := time.Now()
		storeAt := began.Add(transactionTime)
		for i, record := range records {
			if running.Err() != nil {
				return false
			}
			failure = pending.fill(func(tx *Tx) error { return handler(committing, record, tx) })
			if failure != nil {
				return false
			}
			if i == len(records)-1 || pending.bytes >= fullBytes || time.Now().After(storeAt) {
				// A second of work for each batch keeps rebalances short.
				perSecond := float64(i+1) / max(time.Since(began).Seconds(), 1e-3)
				var offsets *pb.CommitOffsetsRequest
				m.update(func(state *membership, now time.Time) {
					state.noteProgress(now)
					state.config.MaxRecords = max(1, min(batchRecordsMax, int(perSecond)))
					offsets, failure = state.offsetsInHand(record)
				})
				if failure != nil {
					return false
				}
				pending.request.Offsets = []*pb.CommitOffsetsRequest{offsets}
				if err = c.commit(committing, call{timeout: math.MaxInt64}, pending); err != nil {
					break
				}
				pending, storeAt = newChanges(), time.Now().Add(transactionTime)
			}
		}
		switch reason := reasonOf(err); {
		case err == nil:
			return true
		case reason == "ILLEGAL_GENERATION" || reason == "PARTITION_NOT_ASSIGNED" ||
			reason == "UNKNOWN_TOPIC_ID":
			// Nothing is stored, and the next owner of the partition gets the same records.
			m.update(func(state *membership, _ time.Time) { state.dropPartitionInHand() })
			return true
		case running.Err() != nil:
			// The results and the offset are stored together or not at all, so the next run is
			// correct.
			c.log.Warn("quipu: the last transaction is not confirmed",
				"group", config.Group, "error", describe(err))
		default:
			failure = err
		}
		return false
	})
	if err != nil {
		return err
	}
	return failure
}

// writer is a name with the number of its next transaction. They make a Write call safe to repeat.
type writer struct {
	name   string
	number uint64
}

func (c *Client) commit(ctx context.Context, settings call, pending *changes) error {
	request := &pending.request
	if pending.err != nil || len(request.Records)+len(request.Acks)+len(request.Offsets) == 0 {
		return pending.err
	}
	// The node would accept the receipt until it redelivers the job.
	if pending.hasTimedOutJob() {
		return newError(ErrConflict,
			"the job was given back, because its handler has exceeded ProcessingTimeout")
	}
	if request.Writer == "" {
		borrowed := c.borrowWriter()
		defer c.returnWriter(writer{borrowed.name, borrowed.number + 1})
		request.Writer, request.Number = borrowed.name, borrowed.number
	}
	settings.isRepeatable = true
	var written pb.WriteResponse
	err := c.invoke(ctx, settings, pb.TransactionService_Write_FullMethodName, request, &written)
	if err != nil {
		return err
	}
	pending.isRepeated = written.IsRepeated
	for _, job := range pending.jobs {
		job.isFinished.Store(true)
	}
	return nil
}

// borrowWriter returns a writer for one call at a time. The cluster remembers each name for days,
// so names are used again.
func (c *Client) borrowWriter() writer {
	c.mu.Lock()
	defer c.mu.Unlock()
	last := len(c.writers) - 1
	if last < 0 {
		return writer{"go-" + rand.Text(), 1}
	}
	borrowed := c.writers[last]
	c.writers = c.writers[:last]
	return borrowed
}

func (c *Client) returnWriter(w writer) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.writers = append(c.writers, w)
}

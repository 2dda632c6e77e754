package quipu

import (
	"context"
	"crypto/rand"
	"math"
	"sync/atomic"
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
// ends. A Tx is not safe for concurrent use, and accepts changes only within the function to which
// it is passed. A change after the transaction has been sent panics, because it would be lost.
type Tx struct {
	request pb.WriteRequest
	// batches has the last batch for each topic, and sizes has its size.
	batches    map[string]*pb.RecordBatch
	sizes      map[string]int
	bytes      int
	jobs       []*Job
	err        error
	isRepeated bool
	hasEnded   atomic.Bool
}

func newTx() *Tx { return &Tx{batches: map[string]*pb.RecordBatch{}, sizes: map[string]int{}} }

func (tx *Tx) assertOpen() {
	if tx.hasEnded.Load() {
		panic("quipu: the transaction has ended: add all changes before its function returns")
	}
}

// Send adds a record to the transaction, and copies its bytes. An invalid record fails the
// transaction.
func (tx *Tx) Send(topic string, record Record) {
	tx.assertOpen()
	size, err := record.prepare()
	if err != nil {
		tx.err = err
		return
	}
	encoded := tx.batches[topic].ProtoReflect().GetUnknown()
	if encoded == nil || tx.sizes[topic]+size+recordOverhead > batchBytesMax {
		tx.batches[topic], tx.sizes[topic], encoded = &pb.RecordBatch{}, 0, nil
		tx.request.Records = append(tx.request.Records,
			&pb.ProduceRequest{Topic: topic, Batch: tx.batches[topic]})
	}
	tx.batches[topic].ProtoReflect().SetUnknown(record.appendTo(encoded, size))
	tx.bytes += size + recordOverhead
	tx.sizes[topic] += size + recordOverhead
}

// Ack acknowledges a job atomically with the other changes. If another worker has since leased the
// job, the transaction fails with [ErrConflict].
func (tx *Tx) Ack(job *Job) {
	tx.assertOpen()
	tx.request.Acks = append(tx.request.Acks, &pb.AckRequest{Receipts: []string{job.receipt}})
	tx.jobs = append(tx.jobs, job)
}

// SetNumber lets a program safely retry the transaction after a restart, as an outbox relay does.
// The writer is a name that is stable across restarts, and the number increases with each
// transaction. A transaction with the same number as the last one and the same records succeeds
// but has no effect. One with other records or a lower number fails with [ErrConflict].
func (tx *Tx) SetNumber(writer string, number uint64) {
	tx.assertOpen()
	if writer == "" {
		tx.err = newError(ErrInvalidArgument, "the name of a writer must not be empty")
	}
	tx.request.Writer, tx.request.Number = writer, number
}

// IsRepeated reports, after Transact has returned, whether the changes had been stored before.
func (tx *Tx) IsRepeated() bool { return tx.isRepeated }

// Transact calls a function once, and atomically stores the changes that it added to the
// transaction. If the function returns an error, Transact stores nothing and returns that error.
//
// After [ErrOutcomeUnknown], the changes may be stored. After any other error, they are not.
func (c *Client) Transact(ctx context.Context, fill func(*Tx) error) error {
	tx := newTx()
	if err := fill(tx); err != nil {
		return err
	}
	return c.commit(ctx, call{}, tx)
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
		tx := newTx()
		var err error
		began := time.Now()
		storeAt := began.Add(transactionTime)
		for i, record := range records {
			if running.Err() != nil {
				return false
			}
			if failure = handler(committing, record, tx); failure != nil {
				return false
			}
			if i == len(records)-1 || tx.bytes >= fullBytes || time.Now().After(storeAt) {
				// A second of work for each batch keeps rebalances short.
				perSecond := float64(i+1) / max(time.Since(began).Seconds(), 1e-3)
				m.config.MaxRecords = max(1, min(batchRecordsMax, int(perSecond)))
				if failure = m.failure(); failure != nil {
					return false
				}
				tx.request.Offsets = []*pb.CommitOffsetsRequest{m.offsetsInHand(record)}
				if err = c.commit(committing, call{timeout: math.MaxInt64}, tx); err != nil {
					break
				}
				tx, storeAt = newTx(), time.Now().Add(transactionTime)
			}
		}
		switch reason := reasonOf(err); {
		case err == nil:
			return true
		case reason == "ILLEGAL_GENERATION" || reason == "PARTITION_NOT_ASSIGNED" ||
			reason == "UNKNOWN_TOPIC_ID":
			// Nothing is stored, and the next owner of the partition gets the same records.
			m.dropPartitionInHand()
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

func (c *Client) commit(ctx context.Context, settings call, tx *Tx) error {
	tx.hasEnded.Store(true)
	request := &tx.request
	if tx.err != nil || len(request.Records)+len(request.Acks)+len(request.Offsets) == 0 {
		return tx.err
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
	tx.isRepeated = written.IsRepeated
	for _, job := range tx.jobs {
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

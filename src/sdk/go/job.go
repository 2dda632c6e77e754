package quipu

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"
	"sync/atomic"
	"time"

	pb "quipu/v1"
)

// Job is a record that a queue has leased to a worker.
type Job struct {
	Record
	// Attempt is the delivery attempt, starting at 1.
	Attempt int

	receipt string
	// leasedAt is a time before the beginning of the first lease.
	leasedAt time.Time
	// returnAt is the time at which the job returns to the queue, unless it has started.
	returnAt time.Time
	// writes combines the transactions of the worker. hasShared is true once it has seen this job.
	writes    *sharedWrites
	hasShared atomic.Bool
	// isFinished is true once a transaction has acknowledged the job.
	isFinished  atomic.Bool
	hasTimedOut atomic.Bool
}

// Reject wraps the error of a handler if retrying cannot help. The job becomes a dead letter
// immediately.
func Reject(err error) error { return rejection{err} }

// RetryAfter returns an error that a handler can return to have its job redelivered after a delay
// of at most 12 hours. That does not count as a failure.
func RetryAfter(delay time.Duration) error { return postponement(min(max(delay, 0), 12*time.Hour)) }

type rejection struct{ cause error }

func (r rejection) Error() string { return fmt.Sprint(r.cause) }
func (r rejection) Unwrap() error { return r.cause }

type postponement time.Duration

func (p postponement) Error() string { return "retry after " + time.Duration(p).String() }

var errLeaseEnded = errors.New("quipu: the lease of the job has ended")

// runJob calls the handler, and keeps the lease meanwhile. It calls finish once: when the handler
// ends, or at its timeout.
func (w *worker) runJob(job *Job, finish func(settlement)) {
	leased, endLease := context.WithCancelCause(context.WithoutCancel(w.ctx))
	extension := time.AfterFunc(time.Until(job.leasedAt.Add(w.config.Lease/3)), func() {
		w.extend(leased, job, endLease)
	})
	end := func(failure error) {
		extension.Stop()
		endLease(failure)
		if failure != nil && !errors.As(failure, new(postponement)) {
			w.logOf(job).Warn("quipu: a job has failed", "attempt", job.Attempt, "error", failure)
		}
		finish(settlementOf(failure))
	}
	limit := max(w.config.ProcessingTimeout, w.config.Lease)
	timeout := time.AfterFunc(limit, func() {
		job.hasTimedOut.Store(true)
		end(newError(ErrProcessingTimeout,
			"the handler has exceeded its processing timeout of %v: see WorkerConfig.ProcessingTimeout",
			limit))
	})
	w.handle(leased, job, func(failure error) {
		if !timeout.Stop() {
			w.logOf(job).Warn("quipu: a handler has returned after its ProcessingTimeout, "+
				"so its result is ignored", "error", failure)
			return
		}
		if failure == nil && !job.isFinished.Load() {
			// DURABILITY: after the end of the lease, the handler may return nil without having
			// finished.
			failure = context.Cause(leased)
		}
		end(failure)
	})
}

// handle calls the handler, and then finish, however the handler ends.
func (w *worker) handle(ctx context.Context, job *Job, finish func(error)) {
	err := errors.New("the handler has called runtime.Goexit")
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("panic: %v\n%s", cause, debug.Stack())
		}
		finish(err)
	}()
	err = w.handler(ctx, job)
}

// extend extends the lease of a job after each third of its time, until the context ends.
func (w *worker) extend(ctx context.Context, job *Job, endLease context.CancelCauseFunc) {
	lease := w.config.Lease
	leasedAt := job.leasedAt
	request := &pb.ExtendRequest{
		Receipts: []string{job.receipt},
		LeaseMs:  uint64(lease.Milliseconds()),
	}
	for sleep(ctx, time.Until(leasedAt.Add(lease/3))) && !job.isFinished.Load() {
		began := time.Now()
		var response pb.ExtendResponse
		settings := call{timeout: time.Until(leasedAt.Add(lease))}
		err := w.client.invoke(ctx, settings, pb.QueueService_Extend_FullMethodName, request, &response)
		if job.isFinished.Load() {
			return
		}
		if err != nil || len(response.Lost) > 0 {
			endLease(errors.Join(errLeaseEnded, err))
			return
		}
		leasedAt = began
	}
}

func (w *worker) logOf(job *Job) *slog.Logger {
	return w.client.log.With("topic", job.Topic, "partition", job.Partition, "offset", job.Offset)
}

func jobOf(delivery *pb.Delivery) *Job {
	record := Record{
		Key:       delivery.Record.GetKey(),
		Value:     delivery.Record.GetValue(),
		Headers:   headersOf(delivery.Record.GetHeaders()),
		Topic:     delivery.Topic,
		Partition: int(delivery.Partition),
		Offset:    int64(delivery.Offset),
		Time:      time.UnixMilli(delivery.AppendTimeMs),
	}
	if delivery.Record != nil {
		record.EventTime = eventTimeOf(delivery.Record.EventTimeMs)
	}
	return &Job{Record: record, Attempt: int(delivery.Attempt), receipt: delivery.Receipt}
}

package quipu

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"runtime/debug"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	pb "quipu/v1"
)

// receiveWait is the longest wait of a Receive call. A worker that stops lets its last call end,
// because the jobs of a cancelled call would stay leased.
const receiveWait = 2 * time.Second

// NoTimeout turns off the ProcessingTimeout of a worker.
const NoTimeout time.Duration = math.MaxInt64

// WorkerConfig describes a worker.
type WorkerConfig struct {
	// Queue is the name of the queue: see [Client.CreateQueue].
	Queue string
	// Concurrency is the number of concurrent jobs, at most 1,000. 0 means 1.
	Concurrency int
	// Lease is the time after which the jobs of a crashed worker are redelivered. The worker
	// extends the lease while the handler runs. 0 means 30 seconds, or ProcessingTimeout if that is
	// shorter.
	Lease time.Duration
	// ProcessingTimeout is the time that a handler may take, or Lease if that is longer. The worker
	// then cancels the handler's context with [ErrProcessingTimeout], and gives the job back as a
	// failure. It continues with other jobs, even if that handler never returns, and ignores its
	// result. 0 means 30 minutes. [NoTimeout] turns the limit off.
	ProcessingTimeout time.Duration
}

// Job is a record that a queue has leased to a worker.
type Job struct {
	Record
	// Attempt is the delivery attempt, starting at 1.
	Attempt int

	receipt string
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

// Work calls a handler for each job of a queue, until the context ends or the client is closed.
//
// If the handler returns nil, the job is finished. After an error or a panic, the job is
// redelivered after a backoff: see also [Reject] and [RetryAfter]. The handler's context is
// cancelled if the lease expires or ProcessingTimeout is exceeded, and the job is then redelivered.
// That context is not cancelled with the context passed to Work: Work lets the running handlers
// finish within their timeout, and then returns nil.
//
// The worker waits while the cluster is unavailable, so any error is final: for example
// [ErrNotFound] if the queue does not exist, or [ErrConflict] if it is a consumer group.
func (c *Client) Work(
	ctx context.Context, config WorkerConfig, handler func(context.Context, *Job) error,
) error {
	config.Concurrency = cmp.Or(config.Concurrency, 1)
	config.ProcessingTimeout = cmp.Or(config.ProcessingTimeout, 30*time.Minute)
	defaultLease := max(time.Second, min(30*time.Second, config.ProcessingTimeout))
	config.Lease = cmp.Or(config.Lease, defaultLease)
	if config.Concurrency < 0 || config.Concurrency > 1000 {
		return newError(ErrInvalidArgument, "Concurrency must be 0 to 1000, not %d", config.Concurrency)
	}
	if config.Lease < time.Second || config.Lease > 12*time.Hour {
		return newError(ErrInvalidArgument, "Lease must be 1s to 12h, not %v", config.Lease)
	}
	if config.ProcessingTimeout < time.Second {
		return newError(ErrInvalidArgument,
			"ProcessingTimeout must be at least 1s, or NoTimeout, not %v", config.ProcessingTimeout)
	}
	if handler == nil {
		return newError(ErrInvalidArgument, "the handler is nil")
	}
	if c.running.Err() != nil {
		return errClientClosed
	}
	defer c.logs.flush()
	ctx, cancel := c.whileRunning(ctx)
	defer cancel()
	w := &worker{client: c, config: config, handler: handler}
	// Each running job has one value in this channel.
	busy := make(chan struct{}, config.Concurrency)
	var jobs sync.WaitGroup
	defer jobs.Wait()
	for ctx.Err() == nil {
		select {
		case busy <- struct{}{}:
			<-busy
		case <-ctx.Done():
			return nil
		}
		deliveries, leasedAt, err := w.receive(ctx, cap(busy)-len(busy))
		if err != nil && ctx.Err() == nil {
			return err
		}
		for _, delivery := range deliveries {
			busy <- struct{}{}
			jobs.Go(func() {
				defer func() { <-busy }()
				w.run(ctx, jobOf(delivery), leasedAt)
			})
		}
	}
	return nil
}

type worker struct {
	client  *Client
	config  WorkerConfig
	handler func(context.Context, *Job) error
}

// receive leases up to count jobs, and returns the time at which their lease began.
func (w *worker) receive(ctx context.Context, count int) ([]*pb.Delivery, time.Time, error) {
	request := &pb.ReceiveRequest{
		Group:      w.config.Queue,
		MaxRecords: uint32(count),
		LeaseMs:    uint64(w.config.Lease.Milliseconds()),
		WaitMs:     proto.Uint32(uint32(min(receiveWait, w.config.Lease/4).Milliseconds())),
		// With this id, a repeated call returns the jobs of a lost response.
		CallId: rand.Uint64(),
	}
	receiving, cancel := afterStop(ctx)
	defer cancel()
	pauses := w.client.newRetries("queue " + w.config.Queue)
	for began := time.Now(); ; request.Repetition++ {
		var response pb.ReceiveResponse
		err := w.client.attempt(
			receiving, pb.QueueService_Receive_FullMethodName, request, &response,
		)
		if err == nil {
			if response.QueueFull != nil {
				w.client.log.Warn("quipu: " + response.QueueFull.Message)
			}
			// After a slow or repeated call, the beginning of the lease is unknown. So it is
			// extended at once.
			age := min(time.Since(began), w.config.Lease/3)
			return response.Deliveries, time.Now().Add(-age), nil
		}
		if !pauses.mayRetry(err) || !pauses.wait(ctx, err) {
			return nil, time.Time{}, err
		}
	}
}

// run handles one job, and reports its outcome.
func (w *worker) run(ctx context.Context, job *Job, leasedAt time.Time) {
	log := w.client.log.With("topic", job.Topic, "partition", job.Partition, "offset", job.Offset)
	leased, endLease := context.WithCancelCause(context.WithoutCancel(ctx))
	var extending sync.WaitGroup
	extending.Go(func() { w.extend(leased, job, leasedAt, endLease) })
	defer extending.Wait()
	defer endLease(nil)

	failure := RetryAfter(0)
	if ctx.Err() == nil {
		failure = w.handleInTime(leased, endLease, job, log)
	}
	if failure == nil && !job.isFinished.Load() {
		// DURABILITY: after the end of the lease, the handler may return nil without having
		// finished.
		failure = context.Cause(leased)
	}
	if failure != nil && !errors.As(failure, new(postponement)) {
		log.Warn("quipu: a job has failed", "attempt", job.Attempt, "error", failure)
	}
	if job.isFinished.Load() {
		return
	}
	if isLost, err := w.report(ctx, job, failure); err != nil {
		log.Warn("quipu: a job may run again, because its outcome is not stored", "error", describe(err))
	} else if isLost {
		log.Warn("quipu: the lease of a job had ended, so the job may run twice")
	}
}

// handleInTime returns the result of the handler, or abandons the handler at its timeout.
func (w *worker) handleInTime(
	leased context.Context, endLease context.CancelCauseFunc, job *Job, log *slog.Logger,
) error {
	limit := max(w.config.ProcessingTimeout, w.config.Lease)
	timeout := time.NewTimer(limit)
	defer timeout.Stop()
	result := make(chan error)
	abandoned := make(chan struct{})
	go w.handle(leased, job, func(err error) {
		select {
		case result <- err:
		case <-abandoned:
			log.Warn("quipu: a handler has returned after its ProcessingTimeout, "+
				"so its result is ignored", "error", err)
		}
	})
	select {
	case err := <-result:
		return err
	case <-timeout.C:
	}
	failure := newError(ErrProcessingTimeout,
		"the handler has exceeded its processing timeout of %v: see WorkerConfig.ProcessingTimeout",
		limit)
	job.hasTimedOut.Store(true)
	close(abandoned)
	endLease(failure)
	return failure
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

func (w *worker) report(ctx context.Context, job *Job, failure error) (isLost bool, err error) {
	ctx, cancel := afterStop(ctx)
	defer cancel()
	queues := pb.NewQueueServiceClient(w.client)
	if failure == nil {
		response, err := queues.Ack(ctx, &pb.AckRequest{Receipts: []string{job.receipt}})
		return len(response.GetLost()) > 0, err
	}
	request := &pb.NackRequest{Receipts: []string{job.receipt}}
	var delay postponement
	if errors.As(failure, &delay) {
		request.Postpone = true
		request.RetryAfterMs = proto.Uint64(uint64(time.Duration(delay).Milliseconds()))
	} else {
		text := failure.Error()
		request.Error = strings.ToValidUTF8(text[:min(len(text), 200)], "")
		request.DeadLetter = errors.As(failure, new(rejection))
	}
	response, err := queues.Nack(ctx, request)
	return len(response.GetLost()) > 0, err
}

// extend extends the lease of a job after each third of its time, until the context ends.
func (w *worker) extend(
	ctx context.Context, job *Job, leasedAt time.Time, endLease context.CancelCauseFunc,
) {
	lease := w.config.Lease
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

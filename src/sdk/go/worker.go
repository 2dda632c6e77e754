package quipu

import (
	"cmp"
	"context"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	pb "quipu/v1"
)

const (
	// jobsPerCallMax is the node's limit for the jobs of a call.
	jobsPerCallMax = 1000
	// holdMax is the time after which an unstarted job returns to the queue, so that a slow handler
	// keeps no jobs from other workers.
	holdMax = time.Second
)

// NoTimeout turns off the ProcessingTimeout of a worker.
const NoTimeout time.Duration = math.MaxInt64

// NoPrefetch turns off the Prefetch of a worker.
const NoPrefetch = -1

// WorkerConfig describes a worker.
type WorkerConfig struct {
	// Queue is the name of the queue: see [Client.CreateQueue].
	Queue string
	// Concurrency is the number of concurrent jobs, at most 1,000. 0 means 1.
	Concurrency int
	// Prefetch is the maximum number of jobs that the worker leases in advance, at most 1,000. It
	// leases only as many as it will start in about 0.2 seconds, and returns a job that has waited
	// for a second. If the process crashes, each of them uses an attempt, but none becomes a dead
	// letter. 0 means 256. [NoPrefetch] leases only the jobs that can start immediately.
	Prefetch int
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

// Work calls a handler for each job of a queue, until the context ends or the client is closed.
//
// If the handler returns nil, the job is finished. After an error or a panic, the job is
// redelivered after a backoff: see also [Reject] and [RetryAfter]. The handler's context is
// cancelled if the lease expires or ProcessingTimeout is exceeded, and the job is then redelivered.
// That context is not cancelled with the context passed to Work: Work lets the running handlers
// finish within their timeout, returns the unstarted jobs to the queue, waits until the cluster has
// stored all outcomes, and then returns nil. An outcome that cannot be stored is logged.
//
// The worker waits while the cluster is unavailable, so any error is final: for example
// [ErrNotFound] if the queue does not exist, or [ErrConflict] if it is a consumer group.
func (c *Client) Work(
	ctx context.Context, config WorkerConfig, handler func(context.Context, *Job) error,
) error {
	config.Concurrency = cmp.Or(config.Concurrency, 1)
	config.Prefetch = cmp.Or(config.Prefetch, 256)
	config.ProcessingTimeout = cmp.Or(config.ProcessingTimeout, 30*time.Minute)
	defaultLease := max(time.Second, min(30*time.Second, config.ProcessingTimeout))
	config.Lease = cmp.Or(config.Lease, defaultLease)
	if config.Concurrency < 0 || config.Concurrency > 1000 {
		return newError(ErrInvalidArgument, "Concurrency must be 0 to 1000, not %d", config.Concurrency)
	}
	if config.Prefetch < NoPrefetch || config.Prefetch > jobsPerCallMax {
		return newError(ErrInvalidArgument,
			"Prefetch must be 0 to 1000, or NoPrefetch, not %d", config.Prefetch)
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
	settled := make(chan struct{})
	if err := c.start(&c.members, func() { <-settled }); err != nil {
		return err
	}
	defer c.logs.flush()
	w := &worker{
		client:   c,
		config:   config,
		handler:  handler,
		writes:   sharedWrites{client: c},
		events:   make(chan func(), config.Concurrency),
		prefetch: prefetch{aheadMax: max(config.Prefetch, 0)},
	}
	w.ctx, w.stop = c.whileRunning(ctx)
	defer w.stop()
	return w.run(sync.OnceFunc(func() { close(settled) }))
}

// worker is the state of a Work call. Each handler and each call to a node has a goroutine, which
// ends by sending an event to run.
type worker struct {
	client  *Client
	config  WorkerConfig
	handler func(context.Context, *Job) error
	writes  sharedWrites
	// ctx ends when the worker begins to stop.
	ctx    context.Context
	stop   context.CancelFunc
	events chan func()

	// Only run and its events use the remaining fields.

	prefetch prefetch
	outbox   outbox
	// held has the jobs that wait for a handler.
	held      []*Job
	running   int
	stoppedAt time.Time
	err       error
}

// run starts the handlers and calls that the state needs, until the worker has stopped. It calls
// onSettled whenever a stopping worker waits for nothing but handlers.
func (w *worker) run(onSettled func()) error {
	stopping := w.ctx.Done()
	overdue := time.NewTimer(holdMax)
	defer overdue.Stop()
	for {
		now := time.Now()
		if stopping != nil && w.ctx.Err() != nil {
			stopping, w.stoppedAt = nil, now
		}
		w.startJobs(now)
		w.sendOutcomes()
		if stopping != nil {
			w.requestJobs(now)
		} else if w.prefetch.calls == 0 && w.outbox.count == 0 {
			if onSettled(); w.running == 0 {
				return w.err
			}
		}
		if len(w.held) > 0 {
			overdue.Reset(w.held[0].returnAt.Sub(now))
		}
		select {
		case event := <-w.events:
			event()
			for range len(w.events) {
				(<-w.events)()
			}
		case <-overdue.C:
		case <-stopping:
		}
	}
}

// startJobs passes held jobs to idle handlers, or returns them to the queue.
func (w *worker) startJobs(now time.Time) {
	for len(w.held) > 0 {
		job := w.held[0]
		switch {
		case !w.stoppedAt.IsZero() || !now.Before(job.returnAt):
			w.outbox.push(job, giveBack, now)
		case w.running < w.config.Concurrency && !w.outbox.isCongested():
			w.running++
			go w.runJob(job, func(outcome settlement) {
				w.events <- func() { w.onFinished(job, outcome, now) }
			})
		default:
			return
		}
		w.held[0] = nil
		w.held = w.held[1:]
	}
}

func (w *worker) onFinished(job *Job, outcome settlement, startedAt time.Time) {
	w.running--
	w.prefetch.onDone(startedAt)
	if !job.isFinished.Load() {
		w.outbox.push(job, outcome, time.Now())
	}
}

func (w *worker) sendOutcomes() {
	for r := w.outbox.next(); r != nil; r = w.outbox.next() {
		timeout := w.client.config.timeout
		if !w.stoppedAt.IsZero() {
			// During an outage, the waiting calls must not delay the stop one after the other.
			timeout = min(timeout, stopTimeout-min(time.Since(w.stoppedAt), time.Since(r.addedAt)))
		}
		go func() {
			w.report(r, max(timeout, time.Nanosecond))
			w.events <- func() { w.outbox.onAnswer(r) }
		}()
	}
}

// report sends outcomes to the cluster, and logs those that it has not stored.
func (w *worker) report(r *report, timeout time.Duration) {
	ctx, cancel := afterStop(w.ctx)
	defer cancel()
	method, request, response := r.call()
	err := w.client.invoke(ctx, call{timeout: timeout}, method, request, response)
	for _, job := range r.jobs {
		if err != nil {
			w.logOf(job).Warn("quipu: a job may run again, because its outcome is not stored",
				"error", describe(err))
		} else if r.settlement != giveBack && slices.Contains(response.GetLost(), job.receipt) {
			w.logOf(job).Warn("quipu: the lease of a job had ended, so the job may run twice")
		}
	}
}

func (w *worker) requestJobs(now time.Time) {
	// Each unconfirmed outcome is a job that may have to run again.
	if w.outbox.count >= jobsPerCallMax || w.outbox.isCongested() {
		return
	}
	for {
		d := w.prefetch.next(w.config.Concurrency-w.running, len(w.held), now)
		if d.count == 0 {
			return
		}
		go func() {
			jobs, err := w.receive(d)
			w.events <- func() {
				w.prefetch.onAnswer(d, len(jobs), time.Since(now))
				if d.wait > 0 && len(jobs) == 1 && jobs[0].Attempt > 1 {
					// The job may have been leased alone, so no prefetched one must run before it.
					w.held = append(jobs, w.held...)
				} else {
					w.held = append(w.held, jobs...)
				}
				if err != nil && w.ctx.Err() == nil {
					w.err = err
					w.stop()
				}
			}
		}()
	}
}

// receive leases jobs, maybe none. It repeats the call until it succeeds or fails for good.
func (w *worker) receive(d demand) ([]*Job, error) {
	request := &pb.ReceiveRequest{
		Group:      w.config.Queue,
		MaxRecords: uint32(d.count),
		LeaseMs:    uint64(w.config.Lease.Milliseconds()),
		WaitMs:     new(uint32(min(d.wait, w.config.Lease/4).Milliseconds())),
		Prefetch:   d.wait == 0,
		// With this id, a repeated call returns the jobs of a lost response.
		CallId: rand.Uint64(),
	}
	ctx, cancel := afterStop(w.ctx)
	defer cancel()
	pauses := w.client.newRetries("queue " + w.config.Queue)
	for began := time.Now(); ; request.Repetition++ {
		var response pb.ReceiveResponse
		err := w.client.attempt(ctx, pb.QueueService_Receive_FullMethodName, request, &response)
		if err == nil {
			if response.QueueFull != nil {
				w.client.log.Warn("quipu: " + response.QueueFull.Message)
			}
			return w.accept(ctx, response.Deliveries, began), nil
		}
		if !pauses.mayRetry(err) || !pauses.wait(w.ctx, err) {
			return nil, err
		}
	}
}

// accept returns the jobs of a call that began at leasedAt. After a slow or repeated call, their
// leases may be nearly over, so it extends them first.
func (w *worker) accept(ctx context.Context, deliveries []*pb.Delivery, leasedAt time.Time) []*Job {
	lease := w.config.Lease
	var jobs []*Job
	for _, delivery := range deliveries {
		jobs = append(jobs, jobOf(delivery))
	}
	if began := time.Now(); len(jobs) > 0 && began.Sub(leasedAt) > lease/2 {
		request := &pb.ExtendRequest{Receipts: receiptsOf(jobs), LeaseMs: uint64(lease.Milliseconds())}
		response, err := pb.NewQueueServiceClient(w.client).Extend(ctx, request)
		if err != nil {
			w.client.log.Warn("quipu: cannot extend the leases of jobs that have arrived late",
				"queue", w.config.Queue, "error", describe(err))
		} else {
			leasedAt = began
			jobs = slices.DeleteFunc(jobs, func(job *Job) bool {
				return slices.Contains(response.Lost, job.receipt)
			})
		}
	}
	// A job that starts must have time to extend its lease.
	returnAt := time.Now().Add(min(holdMax, time.Until(leasedAt.Add(lease*3/4))))
	for _, job := range jobs {
		job.leasedAt, job.returnAt, job.writes = leasedAt, returnAt, &w.writes
	}
	return jobs
}

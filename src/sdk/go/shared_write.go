package quipu

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	pb "quipu/v1"
)

const (
	// sharedBytesMax limits the records of a shared call, so that each topic needs only one batch.
	sharedBytesMax = batchBytesMax / 2
	// sharedWaitMax is the time for which a call waits for the previous one, which may be stuck at a
	// partition without a leader.
	sharedWaitMax = 20 * time.Millisecond
)

// sharedWrites lets the concurrent transactions of a worker share a two-phase commit.
//
// A transaction is sent at once, unless a call is running. It then goes with the next call.
//
//   - A shared call is one transaction with a writer and a number, so repeating it is safe.
//   - Its parts are sent again singly only if it has certainly stored nothing. After an unknown
//     outcome, their new numbers would hide the repetition from the cluster.
type sharedWrites struct {
	client *Client

	mu sync.Mutex
	// last is the latest call, or nil.
	last *sharedWrite
}

// sharedWrite is one Write call. Its parts do not change once isSent is true.
type sharedWrite struct {
	parts  []*part
	bytes  int
	isSent bool
	// done is closed when all parts have their results.
	done chan struct{}
}

// part is a transaction in a shared call.
type part struct {
	*changes
	ctx context.Context
	// needsOwnCall is true if the shared call has neither stored the changes, nor failed for them.
	needsOwnCall bool
	result       error
}

// claimForSharing reports whether the changes may share a call. It allows that once for each job,
// because the cluster must refuse the second of two transactions that acknowledge the same job.
func (c *changes) claimForSharing(client *Client) bool {
	if c.err != nil || c.request.Writer != "" || len(c.jobs) != 1 || c.bytes > sharedBytesMax/4 {
		return false
	}
	job := c.jobs[0]
	return job.writes != nil && job.writes.client == client && !job.hasShared.Swap(true)
}

func (s *sharedWrites) commit(ctx context.Context, pending *changes) error {
	p := &part{changes: pending, ctx: ctx}
	w := s.join(p)
	select {
	case <-w.done:
	case <-ctx.Done():
		if s.tryLeave(w, p) {
			return ctx.Err()
		}
		if len(w.parts) > 1 {
			message := "the wait has ended, and the transaction is on its way: " + ctx.Err().Error()
			return &Error{Kind: ErrOutcomeUnknown, Message: message, cause: ctx.Err()}
		}
		// The call of a single part ends with its context.
		<-w.done
	}
	if p.needsOwnCall {
		return s.client.commit(ctx, call{}, pending)
	}
	return p.result
}

func (s *sharedWrites) join(p *part) *sharedWrite {
	s.mu.Lock()
	defer s.mu.Unlock()
	w := s.last
	if w == nil || w.isSent || w.bytes+p.bytes > sharedBytesMax || len(w.parts) == jobsPerCallMax {
		w = &sharedWrite{done: make(chan struct{})}
		go s.run(w, s.last)
		s.last = w
	}
	w.parts = append(w.parts, p)
	w.bytes += p.bytes
	return w
}

// tryLeave removes a part, unless its call has begun.
func (s *sharedWrites) tryLeave(w *sharedWrite, p *part) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !w.isSent {
		w.parts = slices.DeleteFunc(w.parts, func(other *part) bool { return other == p })
	}
	return !w.isSent
}

func (s *sharedWrites) run(w, previous *sharedWrite) {
	defer close(w.done)
	if previous != nil {
		select {
		case <-previous.done:
		case <-time.After(sharedWaitMax):
		}
	}
	s.mu.Lock()
	w.isSent = true
	s.mu.Unlock()
	if len(w.parts) == 1 {
		p := w.parts[0]
		p.result = s.client.commit(p.ctx, call{}, p.changes)
		return
	}
	all := newChanges()
	var included []*part
	for _, p := range w.parts {
		// Its own call refuses such a part without sending it.
		if p.needsOwnCall = p.ctx.Err() != nil || p.hasTimedOutJob(); !p.needsOwnCall {
			all.include(p.changes)
			included = append(included, p)
		}
	}
	err := s.client.commit(context.Background(), call{}, all)
	for _, p := range included {
		p.result = err
		p.needsOwnCall = isRefusal(err)
	}
}

// include copies the records and acknowledgements of other changes. It keeps one batch for each
// topic, because a partition stores the batches of a transaction one after the other.
func (c *changes) include(other *changes) {
	for _, records := range other.request.Records {
		batch := c.batches[records.Topic]
		if batch == nil {
			batch = &pb.RecordBatch{}
			c.batches[records.Topic] = batch
			c.request.Records = append(c.request.Records,
				&pb.ProduceRequest{Topic: records.Topic, Batch: batch})
		}
		encoded := batch.ProtoReflect()
		encoded.SetUnknown(append(encoded.GetUnknown(), records.Batch.ProtoReflect().GetUnknown()...))
	}
	c.request.Acks = append(c.request.Acks, other.request.Acks...)
	c.jobs = append(c.jobs, other.jobs...)
}

// isRefusal reports whether a failed transaction has certainly stored nothing.
func isRefusal(err error) bool {
	failure, ok := errors.AsType[*Error](err)
	return ok && failure.Kind != ErrOutcomeUnknown && (failure.Kind != nil || isNotStored(err))
}

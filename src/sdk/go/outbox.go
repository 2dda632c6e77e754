package quipu

import (
	"errors"
	"slices"
	"strings"
	"time"

	pb "quipu/v1"
)

const (
	// reportsMax is the number of Ack and Nack calls at a time.
	reportsMax = 48
	// partitionReportsMax is the number of a partition's calls at which further failures wait.
	partitionReportsMax = 4
)

// outbox collects the outcomes of jobs, so that many of them share a call. No clock, no I/O.
//
// An outcome is sent at once, unless a call of the same kind is running. It then goes with the next
// call, so batches grow with the load, and nothing waits for a timer.
type outbox struct {
	unsent, running []*report
	// count is the number of outcomes that the cluster has not confirmed.
	count int
}

// report has the outcomes of one call.
type report struct {
	reportKind
	jobs []*Job
	// addedAt is the time of the last outcome.
	addedAt time.Time
}

// reportKind is what the outcomes of a call have in common. Each partition has its own calls, so
// that a partition without a leader holds up no other one.
type reportKind struct {
	topic     string
	partition int
	settlement
}

// settlement is the way in which a lease ends.
type settlement struct {
	isDone, isPostponed, isDead bool
	delay                       time.Duration
	text                        string
}

// giveBack returns a job to the queue without counting a failure.
var giveBack = settlement{isPostponed: true}

// settlementOf converts the result of a handler.
func settlementOf(failure error) settlement {
	if failure == nil {
		return settlement{isDone: true}
	}
	if delay, ok := errors.AsType[postponement](failure); ok {
		return settlement{isPostponed: true, delay: time.Duration(delay)}
	}
	text := failure.Error()
	return settlement{
		isDead: errors.As(failure, new(rejection)),
		text:   strings.ToValidUTF8(text[:min(len(text), 200)], ""),
	}
}

// isCongested reports whether the worker must start no further job. Each error text needs a call of
// its own, so jobs that fail quickly would otherwise pile up here until their leases end.
func (o *outbox) isCongested() bool { return len(o.unsent) >= reportsMax }

func (o *outbox) push(job *Job, outcome settlement, now time.Time) {
	kind := reportKind{job.Topic, job.Partition, outcome}
	i := slices.IndexFunc(o.unsent, func(r *report) bool {
		return r.reportKind == kind && len(r.jobs) < jobsPerCallMax
	})
	if i < 0 {
		i = len(o.unsent)
		o.unsent = append(o.unsent, &report{reportKind: kind})
	}
	o.unsent[i].jobs = append(o.unsent[i].jobs, job)
	o.unsent[i].addedAt = now
	o.count++
}

// next begins a call, or returns nil.
func (o *outbox) next() *report {
	if len(o.running) == reportsMax {
		return nil
	}
	i := slices.IndexFunc(o.unsent, o.maySend)
	if i < 0 {
		return nil
	}
	r := o.unsent[i]
	o.unsent = slices.Delete(o.unsent, i, i+1)
	o.running = append(o.running, r)
	return r
}

func (o *outbox) maySend(r *report) bool {
	calls := 0
	for _, other := range o.running {
		if other.reportKind == r.reportKind {
			return false
		}
		if other.partition == r.partition && other.topic == r.topic {
			calls++
		}
	}
	return calls < partitionReportsMax || r.isDone || r.settlement == giveBack
}

func (o *outbox) onAnswer(r *report) {
	o.running = slices.DeleteFunc(o.running, func(other *report) bool { return other == r })
	o.count -= len(r.jobs)
}

// call returns the method and the messages of the call.
func (r *report) call() (method string, request any, response interface{ GetLost() []string }) {
	receipts := receiptsOf(r.jobs)
	if r.isDone {
		return pb.QueueService_Ack_FullMethodName, &pb.AckRequest{Receipts: receipts}, &pb.AckResponse{}
	}
	nack := &pb.NackRequest{Receipts: receipts, Error: r.text, DeadLetter: r.isDead}
	if r.isPostponed {
		nack.Postpone = true
		nack.RetryAfterMs = new(uint64(r.delay.Milliseconds()))
	}
	return pb.QueueService_Nack_FullMethodName, nack, &pb.NackResponse{}
}

func receiptsOf(jobs []*Job) []string {
	receipts := make([]string, len(jobs))
	for i, job := range jobs {
		receipts[i] = job.receipt
	}
	return receipts
}

package quipu

import (
	"slices"
	"time"
)

const (
	// speedWindow is the time over which a worker counts its finished jobs.
	speedWindow = 100 * time.Millisecond
	// transferMax is the time within which the jobs of a call should arrive.
	transferMax = time.Second
	// receivesMax is the number of Receive calls at a time.
	receivesMax = 8
	// receiveWait is the longest wait of a Receive call. A worker that stops lets its last calls
	// end, because the jobs of a cancelled call would stay leased.
	receiveWait = 2 * time.Second
	// busyWait replaces receiveWait after busyJobs in speedWindow, so that a worker stops promptly
	// at the end of a backlog.
	busyWait = 20 * time.Millisecond
	busyJobs = 32
)

// prefetch decides how many jobs a worker requests. No clock, no I/O.
//
// A worker that leases only for idle handlers waits for a commit before each job, and one that
// leases many jobs keeps them from other workers. So it leases ahead twice as many jobs as it has
// started and finished in the last speedWindow, unless the network is too slow for them.
type prefetch struct {
	aheadMax int
	// done has the start times of the last finished jobs.
	done []time.Time
	// calls counts the unanswered calls, and requested counts the jobs that they ask for.
	calls, requested int
	// hasBacklog is true if the last call has received all the jobs that it asked for.
	hasBacklog bool
	// transferable is the number of jobs that arrive in transferMax, at the speed of the last full
	// response.
	transferable int
}

// demand is a Receive call. Only a call for idle handlers waits.
type demand struct {
	count int
	wait  time.Duration
}

func (p *prefetch) onDone(startedAt time.Time) {
	p.done = append(p.done, startedAt)
	if len(p.done) > max(p.aheadMax/2+1, busyJobs) {
		p.done = p.done[1:]
	}
}

// next begins a call, or returns a count of 0. idle handlers wait for a job, and held jobs wait for
// a handler.
func (p *prefetch) next(idle, held int, now time.Time) demand {
	oldest := now.Add(-speedWindow)
	p.done = slices.DeleteFunc(p.done, func(at time.Time) bool { return !at.After(oldest) })
	ahead := min(2*len(p.done), p.aheadMax, p.transferable)
	unserved := idle - held - p.requested
	d := demand{count: min(unserved+ahead, jobsPerCallMax)}
	switch {
	case d.count <= 0 || p.calls == receivesMax:
		return demand{}
	case unserved > 0 && len(p.done) >= busyJobs:
		d.wait = busyWait
	case unserved > 0:
		d.wait = receiveWait
	case !p.hasBacklog || 2*d.count < ahead:
		return demand{}
	}
	p.calls++
	p.requested += d.count
	return d
}

// onAnswer ends a call that has received count jobs.
func (p *prefetch) onAnswer(d demand, count int, took time.Duration) {
	p.calls--
	p.requested -= d.count
	p.hasBacklog = count >= d.count
	if p.hasBacklog {
		p.transferable = int(time.Duration(count) * transferMax / max(took, time.Millisecond))
	}
}

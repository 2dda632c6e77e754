package quipu

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "quipu/v1"
)

const tooSlow = "quipu: a record, batch or callback took longer than ProcessingTimeout, " +
	"so it is repeated"

// member connects a [membership] to the clock, the network and the application. Its goroutine
// reads the stream, and joins again if the stream breaks.
type member struct {
	client   *Client
	log      *slog.Logger
	join     *pb.ConsumeJoin
	isManual bool
	reuses   bool
	// changed wakes the loop of the application.
	changed chan struct{}
	// looping ends when the application stops its loop.
	looping context.Context
	// staying ends when the member begins to leave. done is closed when the goroutine has ended.
	staying      context.Context
	beginToLeave context.CancelFunc
	done         chan struct{}

	mu     sync.Mutex
	state  membership
	stream *stream
	// timer fires at timerAt, unless that is zero.
	timer   *time.Timer
	timerAt time.Time
	// updated is signalled after each change of the state.
	updated sync.Cond
}

func (c *Client) join(
	ctx context.Context, config ConsumerConfig, isTransactional bool,
) (*member, error) {
	switch {
	case len(config.Topics) == 0:
		return nil, newError(ErrInvalidArgument, "Topics is empty: name at least one topic")
	case config.MaxRecords < 0 || config.MaxWait < 0:
		return nil, newError(ErrInvalidArgument, "MaxRecords and MaxWait must be 0 or above")
	case config.ManualCommit && isTransactional:
		return nil, newError(ErrInvalidArgument, "Transform commits by itself: remove ManualCommit")
	}
	start, err := config.Start.or(Earliest())
	if err != nil {
		return nil, err
	}
	timeout := cmp.Or(config.ProcessingTimeout, 5*time.Minute)
	if timeout < time.Second || timeout > 24*time.Hour {
		return nil, newError(ErrInvalidArgument, "ProcessingTimeout must be 1s to 24h, not %v", timeout)
	}
	config.ProcessingTimeout = timeout
	// This needs fewer permissions than an attempt to create the group.
	wanted := &pb.CreateGroupRequest{Name: config.Group, Topics: config.Topics}
	err = c.checkGroup(ctx, wanted)
	if errors.Is(err, ErrNotFound) {
		err = c.createGroup(ctx, wanted, config.Start, true)
	}
	if err != nil {
		return nil, err
	}
	// The name is only shown to people, so it may lack the host.
	host, _ := os.Hostname()
	m := &member{
		client:   c,
		log:      c.log.With("group", config.Group),
		isManual: config.ManualCommit,
		reuses:   config.ReuseRecords,
		looping:  ctx,
		changed:  make(chan struct{}, 1),
		done:     make(chan struct{}),
		join: &pb.ConsumeJoin{
			Group:               config.Group,
			Topics:              config.Topics,
			Start:               start,
			CreditBytes:         creditBytes,
			StoredBatches:       true,
			Decompress:          true,
			AcceptedCodecs:      acceptedCodecs,
			ManualStart:         config.OnAssign != nil,
			ClientId:            fmt.Sprintf("go-%s-%d", host, os.Getpid()),
			ProcessingTimeoutMs: uint32(timeout.Milliseconds()),
		},
	}
	m.state = membership{
		config:          config,
		isTransactional: isTransactional,
		owner:           m,
		assigned:        map[uint64]*partition{},
	}
	m.updated.L = &m.mu
	m.timer = time.AfterFunc(NoTimeout, m.onTimer)
	m.staying, m.beginToLeave = context.WithCancel(c.running)
	if err := c.start(&c.members, m.run); err != nil {
		m.timer.Stop()
		return nil, err
	}
	return m, nil
}

// update changes the state, and then carries out what the state asks for.
func (m *member) update(change func(state *membership, now time.Time)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	state, now := &m.state, time.Now()
	change(state, now)
	for _, request := range state.outbox {
		m.stream.send(request)
	}
	state.outbox = nil
	if m.stream != nil && !state.isOpen {
		m.stream.cancel()
		m.stream = nil
	}
	if due := state.dueAt(); !due.IsZero() && (m.timerAt.IsZero() || due.Before(m.timerAt)) {
		m.timerAt = due
		m.timer.Reset(due.Sub(now))
	}
	m.updated.Broadcast()
}

// notify is like update, for a change that may give the application something to do.
func (m *member) notify(change func(state *membership, now time.Time)) {
	m.update(change)
	select {
	case m.changed <- struct{}{}:
	default:
	}
}

// waitUntil waits for a condition of the state. It returns false if the context ends first.
func (m *member) waitUntil(ctx context.Context, holds func(*membership) bool) bool {
	defer context.AfterFunc(ctx, func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.updated.Broadcast()
	})()
	m.mu.Lock()
	defer m.mu.Unlock()
	for !holds(&m.state) {
		if ctx.Err() != nil {
			return false
		}
		m.updated.Wait()
	}
	return true
}

func (m *member) onTimer() {
	m.notify(func(state *membership, now time.Time) {
		m.timerAt = time.Time{}
		if state.hasLeft {
			return
		}
		var receivedBytes uint64
		if m.stream != nil {
			receivedBytes = m.stream.node.receivedBytes.Load()
		}
		wasHanging := state.isHanging
		state.onTimer(now, receivedBytes)
		if state.isHanging && !wasHanging {
			m.log.Warn(tooSlow)
		}
	})
}

// takeFollowing takes the next record of step.following, unless the turn has ended. It marks the
// previous record as processed, and needs no lock.
func (m *member) takeFollowing(s *step) bool {
	// The clock also ends the turn after the process was frozen.
	return time.Since(s.turnBeganAt) < turn && m.state.offer.take()
}

// confirm sends the manual commits, and waits for the outcome in one partition.
func (m *member) confirm(ctx context.Context, p *partition, offset uint64) (err error) {
	last, cancel := afterStop(m.looping)
	defer cancel()
	ctx, cancel = context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(last, cancel)
	m.update((*membership).commit)
	hasOutcome := func(state *membership) (isKnown bool) {
		isKnown, err = state.outcome(p, offset)
		return isKnown
	}
	if !m.waitUntil(ctx, hasOutcome) {
		return newError(ErrOutcomeUnknown, "the cluster has not confirmed the commit in time")
	}
	return err
}

// leave commits the processed records, and leaves the group.
func (m *member) leave() {
	m.beginToLeave()
	<-m.done
}

// run is the goroutine of the member.
func (m *member) run() {
	defer close(m.done)
	err := m.stayInGroup()
	m.notify(func(state *membership, _ time.Time) {
		state.end(err)
		m.timer.Stop()
	})
}

// stayInGroup keeps a stream open until the member has left the group, or fails for good.
func (m *member) stayInGroup() error {
	pauses := m.client.newRetries("group " + m.join.Group)
	mayJoin := func(state *membership) bool { return !state.isHanging }
	for began := time.Now(); ; {
		err := m.readStream(pauses)
		var hasJoined, hasFailed bool
		m.notify(func(state *membership, _ time.Time) {
			state.onClosed()
			if reasonOf(err) == "SLOW_CONSUMER" && !state.isHanging {
				m.log.Warn(tooSlow)
				state.onTooSlow()
			}
			hasJoined, hasFailed = state.groupID != "", state.err != nil
		})
		if err == nil || hasFailed {
			return nil
		}
		if m.staying.Err() == nil && !pauses.mayRetry(err) {
			return err
		}
		if m.staying.Err() == nil && !hasJoined && time.Since(began) > m.client.config.timeout {
			return m.client.giveUp(m.staying, "joining "+pauses.what, err, false)
		}
		if !pauses.wait(m.staying, err) || !m.waitUntil(m.staying, mayJoin) {
			m.log.Warn("quipu: the group may get its last records again, "+
				"because their commit is not confirmed", "error", describe(err))
			return nil
		}
	}
}

// readStream joins the group, and reads one stream. It returns nil if the member has left.
func (m *member) readStream(pauses *retries) error {
	join := proto.CloneOf(m.join)
	m.update(func(state *membership, _ time.Time) {
		join.MemberId, join.Positions = state.memberID, state.positions()
	})
	first := &pb.ConsumeRequest{Message: &pb.ConsumeRequest_Join{Join: join}}
	s, err := m.client.openStream(m.client.open, first, m.reuses)
	if err != nil {
		return err
	}
	m.update(func(state *membership, _ time.Time) {
		m.stream = s
		state.onOpened()
	})
	var leaving sync.WaitGroup
	leaving.Go(func() { m.sendLeaveWhenDue(s) })
	defer leaving.Wait()
	defer s.cancel()
	for {
		response, err := s.receive()
		if response == nil && err == nil && m.staying.Err() == nil {
			return newError(ErrUnavailable, "%s has ended the stream", s.node.address)
		}
		if response == nil {
			return err
		}
		m.notify(func(state *membership, now time.Time) {
			m.logChange(state, response)
			state.onResponse(now, response)
		})
		if response.GetData() != nil || response.GetHeartbeat() != nil {
			pauses.reset()
		}
	}
}

func (m *member) logChange(state *membership, response *response) {
	for _, assignment := range response.GetAssigned().GetAssignments() {
		m.log.Debug("quipu: a partition is assigned", "topic", assignment.Topic,
			"partition", assignment.Partition, "offset", assignment.NextOffset)
	}
	if lost := response.GetLost(); lost.GetReason() == pb.LostReason_LOST_REASON_TOPIC_DELETED {
		for _, id := range lost.AssignmentIds {
			if p := state.assigned[id]; p != nil {
				m.log.Warn("quipu: a topic was deleted", "topic", p.assignment.Topic)
			}
		}
	}
}

// sendLeaveWhenDue asks the node to end a stream when the member leaves, and limits the wait for
// that.
func (m *member) sendLeaveWhenDue(s *stream) {
	select {
	case <-s.ctx.Done():
		return
	case <-m.staying.Done():
	}
	m.update((*membership).leave)
	sleep(s.ctx, min(m.client.config.timeout, stopTimeout))
	s.cancel()
}

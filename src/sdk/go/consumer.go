package quipu

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"os"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "quipu/v1"
)

// commitInterval is the longest time between two commits while the records of one message are
// processed.
const commitInterval = 100 * time.Millisecond

// ConsumerConfig describes a member of a consumer group.
type ConsumerConfig struct {
	// Group is the name of the group. The group is created if it does not exist.
	Group string
	// Topics are the topics that the group reads.
	Topics []string
	// Start is the first record of a new group. The default is [Earliest]. An existing group
	// continues where it was.
	Start Place
	// ProcessingTimeout is the time that one record or batch may take. After it, other members get
	// the partitions, and process the record again. 0 means 5 minutes.
	ProcessingTimeout time.Duration
	// OnGap is called if records were deleted before the group read them. By default, the client
	// logs a warning.
	OnGap func(Gap)
}

// Consume returns an iterator over records, as a member of a consumer group. The members of a group
// share its partitions, and each member gets the records of a partition in order.
//
// The next iteration commits the record of the previous one, so each record is processed at least
// once. If the loop ends with break or return, its last record is not committed.
//
// When the context ends or the client is closed, the loop ends without an error. The member then
// waits for its last commits, and leaves the group. It waits while the cluster is unavailable, so
// any error is final: for example [ErrNotFound], or [ErrConflict] if the group is a queue or reads
// other topics.
func (c *Client) Consume(ctx context.Context, config ConsumerConfig) iter.Seq2[Record, error] {
	return func(yield func(Record, error) bool) {
		err := c.consume(ctx, config, 1, true, func(_ *member, records []Record) bool {
			return yield(records[0], nil)
		})
		if err != nil {
			yield(Record{}, err)
		}
	}
}

// ConsumeBatches is like [Client.Consume], but yields up to 500 records of one partition at a time,
// and commits them together.
func (c *Client) ConsumeBatches(
	ctx context.Context, config ConsumerConfig,
) iter.Seq2[[]Record, error] {
	return func(yield func([]Record, error) bool) {
		err := c.consume(ctx, config, batchRecordsMax, true, func(_ *member, records []Record) bool {
			return yield(records, nil)
		})
		if err != nil {
			yield(nil, err)
		}
	}
}

const batchRecordsMax = 500

// consume passes up to count records at a time to process, until process returns false. Without
// resumes, each new stream begins at the committed offsets.
func (c *Client) consume(
	ctx context.Context, config ConsumerConfig, count int, resumes bool,
	process func(*member, []Record) bool,
) error {
	ctx, cancel := c.whileRunning(ctx)
	defer cancel()
	m, err := c.join(ctx, config, resumes)
	if err != nil {
		return unlessStopped(ctx, err)
	}
	defer m.leave()
	for ctx.Err() == nil {
		records, gap, err := m.take(count)
		switch {
		case err != nil:
			return err
		case gap != nil && config.OnGap != nil:
			config.OnGap(*gap)
		case gap != nil:
			c.log.Warn("quipu: "+gap.String(), "group", config.Group)
		case len(records) == 0:
			select {
			case <-m.changed:
			case <-ctx.Done():
			}
		case !process(m, records):
			return nil
		}
		m.finish()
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

// member is a member of a group.
//
// A goroutine reads the stream into a buffer, which the node limits to about one second of work.
// The application takes records from that buffer. If the stream breaks, the goroutine joins again
// as the same member, and continues after the last record that the application has taken.
type member struct {
	client  *Client
	resumes bool
	// groupID is the id of the group that the first stream has joined. Only the goroutine uses it.
	groupID string
	// changed wakes the application, and idle wakes the goroutine when the application has finished
	// its records.
	changed, idle chan struct{}
	// staying ends when the member begins to leave. done is closed when the goroutine has ended.
	staying      context.Context
	beginToLeave context.CancelFunc
	done         chan struct{}

	mu     sync.Mutex
	join   *pb.ConsumeJoin
	stream *stream
	// assigned has the partitions of the open stream by assignment id. former has those of earlier
	// streams that the node has not confirmed yet.
	assigned    map[uint64]*partition
	former      []*partition
	buffer      []message
	inHand      *partition
	endsMessage bool
	committedAt time.Time
	hasLeft     bool
	err         error
}

type partition struct {
	assignment *pb.Assignment
	// The offsets after the last record that the application has taken, after the last record that
	// it has processed, and of the last commit on the open stream.
	taken, processed, committed uint64
	isRevoked                   bool
}

// message has the records of one message that the application has not taken, or a gap.
type message struct {
	partition  *partition
	records    []Record
	nextOffset uint64
	gap        *Gap
}

func (c *Client) join(ctx context.Context, config ConsumerConfig, resumes bool) (*member, error) {
	timeout := cmp.Or(config.ProcessingTimeout, 5*time.Minute)
	if timeout < time.Second || timeout > 24*time.Hour {
		return nil, newError(ErrInvalidArgument, "ProcessingTimeout must be 1s to 24h, not %v", timeout)
	}
	// This needs fewer permissions than an attempt to create the group.
	wanted := &pb.CreateGroupRequest{Name: config.Group, Topics: config.Topics}
	err := c.checkGroup(ctx, wanted)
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
		resumes:  resumes,
		changed:  make(chan struct{}, 1),
		idle:     make(chan struct{}, 1),
		done:     make(chan struct{}),
		assigned: map[uint64]*partition{},
		join: &pb.ConsumeJoin{
			Group:               config.Group,
			ClientId:            fmt.Sprintf("go-%s-%d", host, os.Getpid()),
			ProcessingTimeoutMs: uint32(timeout.Milliseconds()),
		},
	}
	m.staying, m.beginToLeave = context.WithCancel(c.running)
	if err := c.start(&c.members, m.run); err != nil {
		return nil, err
	}
	return m, nil
}

// take returns up to count records of one partition, or a gap, or nothing if the buffer is empty.
func (m *member) take(count int) ([]Record, *Gap, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for m.err == nil && len(m.buffer) > 0 {
		first := &m.buffer[0]
		count := min(count, len(first.records))
		records, gap := first.records[:count:count], first.gap
		first.records = first.records[count:]
		m.inHand, m.endsMessage = first.partition, len(first.records) == 0
		if m.endsMessage {
			m.inHand.taken = first.nextOffset
			m.buffer = slices.Delete(m.buffer, 0, 1)
		} else {
			m.inHand.taken = uint64(records[count-1].Offset) + 1
		}
		if len(records) > 0 || gap != nil {
			return records, gap, nil
		}
		m.finishLocked()
	}
	return nil, nil, m.err
}

// finish marks the records that the application has taken as processed.
func (m *member) finish() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.finishLocked()
}

func (m *member) finishLocked() {
	p := m.inHand
	if p == nil {
		return
	}
	m.inHand, p.processed = nil, p.taken
	// The node waits for the commit of each message. Without further records, this may be the last
	// occasion for a commit.
	if m.endsMessage || p.isRevoked || len(m.buffer) == 0 ||
		time.Since(m.committedAt) >= commitInterval {
		m.commit()
		wake(m.idle)
	}
}

// failure returns the error that has ended the membership, or nil.
func (m *member) failure() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.err
}

// offsetsInHand returns the commit of the taken records up to and including last, for a
// transaction.
func (m *member) offsetsInHand(last Record) *pb.CommitOffsetsRequest {
	m.mu.Lock()
	defer m.mu.Unlock()
	assignment := m.inHand.assignment
	offset := &pb.OffsetCommit{
		Topic:      assignment.Topic,
		TopicId:    assignment.TopicId,
		Partition:  assignment.Partition,
		Generation: assignment.Generation,
		NextOffset: uint64(last.Offset) + 1,
	}
	return &pb.CommitOffsetsRequest{
		Group:    m.join.Group,
		MemberId: m.join.MemberId,
		Offsets:  []*pb.OffsetCommit{offset},
	}
}

// dropPartitionInHand forgets the partition of the taken records, whose assignment has ended.
func (m *member) dropPartitionInHand() {
	m.mu.Lock()
	defer m.mu.Unlock()
	p := m.inHand
	m.inHand = nil
	wake(m.idle)
	if m.assigned[p.assignment.AssignmentId] == p {
		// The buffer has later records of the partition, whose commit would skip the taken ones. A
		// new stream begins at the committed offsets.
		m.stream.cancel()
		m.forgetStream()
	}
}

// leave commits the processed records, and leaves the group.
func (m *member) leave() {
	m.beginToLeave()
	<-m.done
}

// commit commits all processed records, and releases the revoked partitions that are idle.
func (m *member) commit() {
	if m.stream == nil || m.hasLeft {
		return
	}
	var offsets []*pb.AssignmentCommit
	var released []uint64
	for id, p := range m.assigned {
		if p.processed > p.committed {
			p.committed = p.processed
			offsets = append(offsets, &pb.AssignmentCommit{AssignmentId: id, NextOffset: p.processed})
		}
		if p.isRevoked && p != m.inHand {
			released = append(released, id)
			delete(m.assigned, id)
		}
	}
	if len(offsets) > 0 {
		m.stream.send(&pb.ConsumeRequest{
			Message: &pb.ConsumeRequest_Commit{Commit: &pb.ConsumeCommit{Offsets: offsets}},
		})
		m.committedAt = time.Now()
	}
	if len(released) > 0 {
		ack := &pb.ConsumeRevokeAck{AssignmentIds: released}
		m.stream.send(&pb.ConsumeRequest{Message: &pb.ConsumeRequest_RevokeAck{RevokeAck: ack}})
	}
}

// run keeps a stream open until the member has left the group, or fails for good.
func (m *member) run() {
	defer close(m.done)
	log := m.client.log.With("group", m.join.Group)
	pauses := m.client.newRetries("group " + m.join.Group)
	for {
		err := m.readStream(pauses)
		if err == nil {
			return
		}
		if m.staying.Err() == nil && !isTemporary(err) {
			m.mu.Lock()
			m.err = err
			m.mu.Unlock()
			wake(m.changed)
			return
		}
		if reasonOf(err) == "SLOW_CONSUMER" {
			log.Warn("quipu: a record took longer than ProcessingTimeout, " +
				"so other members get the partitions")
			m.waitUntilIdle()
		}
		if !pauses.wait(m.staying, err) {
			log.Warn("quipu: the group may get its last records again, "+
				"because their commit is not confirmed", "error", describe(err))
			return
		}
	}
}

// waitUntilIdle lets a member that hangs leave its partitions to other members.
func (m *member) waitUntilIdle() {
	for m.staying.Err() == nil {
		m.mu.Lock()
		isIdle := m.inHand == nil
		m.mu.Unlock()
		if isIdle {
			return
		}
		select {
		case <-m.idle:
		case <-m.staying.Done():
		}
	}
}

// readStream joins the group, and reads one stream. It returns nil if the member has left.
func (m *member) readStream(pauses *retries) error {
	ctx, cancel := context.WithCancel(m.client.open)
	defer cancel()
	s, err := m.client.openStream(ctx, &pb.ConsumeRequest{
		Message: &pb.ConsumeRequest_Join{Join: m.nextJoin()},
	})
	if err != nil {
		return err
	}
	m.mu.Lock()
	m.stream = s
	m.mu.Unlock()
	var leaving sync.WaitGroup
	leaving.Go(func() { m.sendLeaveWhenDue(s) })
	defer func() {
		s.cancel()
		leaving.Wait()
		m.mu.Lock()
		defer m.mu.Unlock()
		m.forgetStream()
	}()
	for {
		response, err := s.receive()
		if response == nil {
			return err
		}
		if joined := response.GetJoined(); joined != nil {
			if err := m.noteGroup(joined.GroupId); err != nil {
				return err
			}
		}
		records := recordsOf(response.GetData())
		m.mu.Lock()
		if m.stream == s {
			m.handle(response, records)
		}
		m.mu.Unlock()
		wake(m.changed)
		if response.GetData() != nil || response.GetHeartbeat() != nil {
			pauses.reset()
		}
	}
}

// noteGroup returns an error if the member has joined another group of the same name. That group
// may read other topics, and uses the same generations again.
func (m *member) noteGroup(id string) error {
	if m.groupID != "" && m.groupID != id {
		failure := newError(ErrNotFound,
			"group %q was deleted and created again: start the consumer again", m.join.Group)
		failure.Reason = "UNKNOWN_GROUP"
		return failure
	}
	m.groupID = id
	return nil
}

// sendLeaveWhenDue asks the node to end a stream when the member leaves, and limits the wait for
// that.
func (m *member) sendLeaveWhenDue(s *stream) {
	select {
	case <-s.ctx.Done():
		return
	case <-m.staying.Done():
	}
	m.mu.Lock()
	m.commit()
	m.hasLeft = true
	s.send(&pb.ConsumeRequest{Message: &pb.ConsumeRequest_Leave{Leave: &pb.ConsumeLeave{}}})
	m.mu.Unlock()
	sleep(s.ctx, m.client.config.timeout)
	s.cancel()
}

func (m *member) nextJoin() *pb.ConsumeJoin {
	m.mu.Lock()
	defer m.mu.Unlock()
	join := proto.CloneOf(m.join)
	for _, p := range m.former {
		join.Positions = append(join.Positions, &pb.ResumePosition{
			TopicId:    p.assignment.TopicId,
			Partition:  p.assignment.Partition,
			Generation: p.assignment.Generation,
			NextOffset: p.taken,
		})
	}
	return join
}

func (m *member) forgetStream() {
	if m.resumes {
		for _, p := range m.assigned {
			m.former = append(m.former, p)
		}
	}
	clear(m.assigned)
	m.buffer, m.stream = nil, nil
}

func (m *member) handle(response *pb.ConsumeResponse, records []Record) {
	switch content := response.Message.(type) {
	case *pb.ConsumeResponse_Joined:
		if content.Joined.MemberId != m.join.MemberId {
			m.former = nil
		}
		m.join.MemberId = content.Joined.MemberId
	case *pb.ConsumeResponse_Assigned:
		for _, assignment := range content.Assigned.Assignments {
			m.assign(assignment)
		}
		m.commit()
	case *pb.ConsumeResponse_Data:
		if p := m.assigned[content.Data.AssignmentId]; p != nil {
			m.buffer = append(m.buffer, message{
				partition: p, records: records, nextOffset: content.Data.NextOffset,
			})
		}
	case *pb.ConsumeResponse_Gap:
		if p := m.assigned[content.Gap.AssignmentId]; p != nil {
			gap := &Gap{
				p.assignment.Topic, int(p.assignment.Partition),
				int64(content.Gap.FromOffset), int64(content.Gap.ToOffset), content.Gap.IsSkip,
			}
			m.buffer = append(m.buffer, message{partition: p, nextOffset: content.Gap.ToOffset, gap: gap})
		}
	case *pb.ConsumeResponse_Revoke:
		for _, id := range content.Revoke.AssignmentIds {
			if p := m.assigned[id]; p != nil {
				p.isRevoked = true
				m.dropRecords(p)
			}
		}
		m.commit()
	case *pb.ConsumeResponse_Lost:
		for _, id := range content.Lost.AssignmentIds {
			p := m.assigned[id]
			if p != nil && content.Lost.Reason == pb.LostReason_LOST_REASON_TOPIC_DELETED {
				m.client.log.Warn("quipu: a topic was deleted",
					"group", m.join.Group, "topic", p.assignment.Topic)
			}
			m.dropRecords(p)
			delete(m.assigned, id)
		}
	}
}

func (m *member) assign(assignment *pb.Assignment) {
	offset := assignment.NextOffset
	p := &partition{assignment: assignment, taken: offset, processed: offset, committed: offset}
	i := slices.IndexFunc(m.former, func(former *partition) bool {
		return former.assignment.TopicId == assignment.TopicId &&
			former.assignment.Partition == assignment.Partition
	})
	if i >= 0 {
		if assignment.Resumed {
			p = m.former[i]
			// The last commits of the broken stream may be lost, so they are sent again.
			p.assignment, p.committed, p.isRevoked = assignment, 0, false
		}
		m.former = slices.Delete(m.former, i, i+1)
	}
	m.assigned[assignment.AssignmentId] = p
	m.client.log.Debug("quipu: a partition is assigned", "group", m.join.Group,
		"topic", assignment.Topic, "partition", assignment.Partition, "offset", offset)
}

func (m *member) dropRecords(p *partition) {
	m.buffer = slices.DeleteFunc(m.buffer, func(kept message) bool { return kept.partition == p })
}

// wake wakes the goroutine that waits for a channel with one slot.
func wake(channel chan struct{}) {
	select {
	case channel <- struct{}{}:
	default:
	}
}

package quipu

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "quipu/v1"
)

var (
	errBroken       = status.Error(codes.Unavailable, "the connection is broken")
	errInvalidToken = status.Error(codes.Unauthenticated, "INVALID_TOKEN: the token has expired")
)

// transcriptNode is the node that proto/transcripts/README.md describes.
type transcriptNode struct {
	pb.UnimplementedLogServiceServer
	pb.UnimplementedGroupServiceServer
	pb.UnimplementedTransactionServiceServer
	t *testing.T
	// padding is added to each record as its key.
	padding []byte

	mu         sync.Mutex
	partitions map[uint32]*logged
	// counter numbers the assignments. expelledAt is its value at the last expulsion.
	counter, expelledAt uint64
	group, member       int
	stream              *served
	isDown, hasLeft     bool
	expiredTokens       []string
}

// logged is a partition of the node.
type logged struct {
	messages  []message
	committed uint64
	isGranted bool
	// grantedAt is the node's counter at the last `assign` step.
	grantedAt uint64
	// processed has the offsets of records and the first offsets of gaps.
	processed map[uint64]bool
	// latest is the last assignment, on any stream.
	latest *servedAssignment
}

// message is an `append` or a `gap`. The only offset of a gap is its first one.
type message struct {
	offsets []uint64
	next    uint64
	isGap   bool
}

type served struct {
	join             *pb.ConsumeJoin
	token            string
	responses        chan *pb.ConsumeResponse
	outcome          error
	isDeaf, isFrozen bool
}

type servedAssignment struct {
	id     uint64
	stream *served
	// reached is the offset after the sent messages, and recordsEnd that after the sent records.
	reached, recordsEnd              uint64
	isStarted, isRevoked, isReleased bool
}

func (n *transcriptNode) partition(index uint32) *logged {
	if n.partitions[index] == nil {
		n.partitions[index] = &logged{processed: map[uint64]bool{}}
	}
	return n.partitions[index]
}

func (n *transcriptNode) DescribeGroup(
	context.Context, *pb.DescribeGroupRequest,
) (*pb.DescribeGroupResponse, error) {
	return &pb.DescribeGroupResponse{Group: &pb.Group{}}, nil
}

func tokenOf(ctx context.Context) string {
	return fmt.Sprint(metadata.ValueFromIncomingContext(ctx, "authorization"))
}

func (n *transcriptNode) Consume(
	call grpc.BidiStreamingServer[pb.ConsumeRequest, pb.ConsumeResponse],
) error {
	first, err := call.Recv()
	if err != nil {
		return err
	}
	s := &served{
		join:      first.GetJoin(),
		token:     tokenOf(call.Context()),
		responses: make(chan *pb.ConsumeResponse, 1000),
	}
	if err := n.onJoin(s); err != nil {
		return err
	}
	whileOpen := func(change func()) {
		n.mu.Lock()
		defer n.mu.Unlock()
		if n.stream == s {
			change()
		}
	}
	go func() {
		for request, err := call.Recv(); err == nil; request, err = call.Recv() {
			whileOpen(func() { n.onRequest(request) })
		}
		whileOpen(func() { n.end(errBroken) })
	}()
	for heartbeats := time.Tick(3 * time.Second); ; {
		select {
		case <-heartbeats:
			whileOpen(func() {
				n.send(&pb.ConsumeResponse{Message: &pb.ConsumeResponse_Heartbeat{
					Heartbeat: &pb.ConsumeHeartbeat{},
				}})
			})
		case response, isOpen := <-s.responses:
			if !isOpen {
				return s.outcome
			}
			// After a failure, the other goroutine ends the stream.
			_ = call.Send(response)
		}
	}
}

func (n *transcriptNode) send(response *pb.ConsumeResponse) {
	if n.stream != nil && !n.stream.isFrozen {
		n.stream.responses <- response
	}
}

func (n *transcriptNode) end(outcome error) {
	if n.stream != nil {
		n.stream.outcome, n.hasLeft = outcome, outcome == nil
		close(n.stream.responses)
		n.stream = nil
	}
}

func (n *transcriptNode) expel() { n.member, n.expelledAt = n.member+1, n.counter }

func (n *transcriptNode) onJoin(s *served) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.isDown {
		return errBroken
	}
	if slices.Contains(n.expiredTokens, s.token) {
		return errInvalidToken
	}
	n.end(errBroken)
	n.stream = s
	if s.join.MemberId != strconv.Itoa(n.member) {
		n.expel()
	}
	n.send(&pb.ConsumeResponse{Message: &pb.ConsumeResponse_Joined{Joined: &pb.ConsumeJoined{
		GroupId:             strconv.Itoa(n.group),
		MemberId:            strconv.Itoa(n.member),
		SessionTimeoutMs:    9000,
		HeartbeatIntervalMs: 3000,
		DisconnectTimeoutMs: 3000,
	}}})
	for _, index := range slices.Sorted(maps.Keys(n.partitions)) {
		if n.partitions[index].isGranted {
			n.assign(index)
		}
	}
	return nil
}

func (n *transcriptNode) assign(index uint32) {
	p, s := n.partition(index), n.stream
	if s == nil {
		return
	}
	n.counter++
	assignment := &pb.Assignment{
		AssignmentId: n.counter, Generation: n.counter,
		Topic: "orders", TopicId: "id", Partition: index, NextOffset: p.committed,
	}
	s.join.Positions = slices.DeleteFunc(s.join.Positions, func(at *pb.ResumePosition) bool {
		if at.Partition == index && at.Generation > max(n.expelledAt, p.grantedAt) {
			assignment.Resumed, assignment.NextOffset = true, at.NextOffset
		}
		return at.Partition == index
	})
	p.latest = &servedAssignment{
		id: n.counter, stream: s, reached: assignment.NextOffset,
		isStarted: assignment.Resumed || !s.join.ManualStart,
	}
	n.send(&pb.ConsumeResponse{Message: &pb.ConsumeResponse_Assigned{
		Assigned: &pb.ConsumeAssigned{Assignments: []*pb.Assignment{assignment}},
	}})
	n.sendRecords(index)
}

// current returns the assignment of a partition on the open stream, or nil.
func (n *transcriptNode) current(index uint32) *servedAssignment {
	if a := n.partition(index).latest; a != nil && a.stream == n.stream && !a.isReleased {
		return a
	}
	return nil
}

func (n *transcriptNode) find(id uint64) (uint32, *servedAssignment) {
	for index := range n.partitions {
		if a := n.current(index); a != nil && a.id == id {
			return index, a
		}
	}
	return 0, nil
}

func (n *transcriptNode) sendRecords(index uint32) {
	a := n.current(index)
	if a == nil || !a.isStarted || a.isRevoked {
		return
	}
	for _, m := range n.partition(index).messages {
		if m.next <= a.reached {
			continue
		}
		if m.isGap {
			n.send(&pb.ConsumeResponse{Message: &pb.ConsumeResponse_Gap{Gap: &pb.ConsumeGap{
				AssignmentId: a.id, FromOffset: max(m.offsets[0], a.reached), ToOffset: m.next,
			}}})
			a.reached = m.next
			continue
		}
		data := &pb.ConsumeData{
			AssignmentId: a.id, Topic: "orders", Partition: index, NextOffset: m.next, CreditUsedBytes: 1,
		}
		for _, offset := range m.offsets {
			if offset >= a.reached {
				record := &pb.LogRecord{Key: n.padding, Value: fmt.Append(nil, offset)}
				data.Batches = append(data.Batches, &pb.StoredBatch{
					BaseOffset: offset, RecordCount: 1,
					Batch: &pb.RecordBatch{Records: []*pb.LogRecord{record}},
				})
				a.recordsEnd = offset + 1
			}
		}
		n.send(&pb.ConsumeResponse{Message: &pb.ConsumeResponse_Data{Data: data}})
		a.reached = m.next
	}
}

func (n *transcriptNode) onRequest(request *pb.ConsumeRequest) {
	if n.stream.isDeaf {
		return
	}
	switch request := request.Message.(type) {
	case *pb.ConsumeRequest_Start:
		if index, a := n.find(request.Start.AssignmentId); a != nil && !a.isStarted {
			a.isStarted = true
			if request.Start.NextOffset != nil {
				a.reached = *request.Start.NextOffset
			}
			n.sendRecords(index)
		}
	case *pb.ConsumeRequest_Commit:
		n.onCommit(request.Commit)
	case *pb.ConsumeRequest_RevokeAck:
		for _, id := range request.RevokeAck.AssignmentIds {
			if _, a := n.find(id); a != nil {
				a.isReleased = true
			}
		}
	case *pb.ConsumeRequest_Leave:
		n.expel()
		n.end(nil)
	}
}

func (n *transcriptNode) onCommit(commit *pb.ConsumeCommit) {
	committed := &pb.ConsumeCommitted{RequestId: commit.RequestId}
	for _, offset := range commit.Offsets {
		outcome := &pb.AssignmentCommitOutcome{AssignmentId: offset.AssignmentId}
		if index, a := n.find(offset.AssignmentId); a != nil {
			n.commit(index, offset.NextOffset)
			outcome.Outcome = &pb.AssignmentCommitOutcome_NextOffset{
				NextOffset: n.partition(index).committed,
			}
		} else {
			outcome.Outcome = &pb.AssignmentCommitOutcome_Error{
				Error: &pb.ErrorDetail{Reason: pb.ErrorReason_ERROR_REASON_PARTITION_NOT_ASSIGNED},
			}
		}
		committed.Outcomes = append(committed.Outcomes, outcome)
	}
	if commit.RequestId != 0 {
		n.send(&pb.ConsumeResponse{Message: &pb.ConsumeResponse_Committed{Committed: committed}})
	}
}

// commit raises the committed offset, and returns the results of the records that it passes.
func (n *transcriptNode) commit(index uint32, next uint64) (results []string) {
	p := n.partition(index)
	for _, m := range p.messages {
		for _, offset := range m.offsets {
			if offset < p.committed || offset >= next {
				continue
			}
			if !p.processed[offset] {
				n.t.Errorf("the commit of %d in partition %d skips offset %d", next, index, offset)
			}
			if !m.isGap {
				results = append(results, fmt.Sprintf("%d:%d", index, offset))
			}
		}
	}
	p.committed = max(p.committed, next)
	return results
}

func (n *transcriptNode) Write(
	_ context.Context, request *pb.WriteRequest,
) (*pb.WriteResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	offset := request.Offsets[0].Offsets[0]
	if p := n.partition(offset.Partition); !p.isGranted || p.latest.id != offset.Generation {
		return nil, status.Error(codes.FailedPrecondition, "ILLEGAL_GENERATION: it has moved")
	}
	var results []string
	for _, produce := range request.Records {
		for _, record := range produce.Batch.Records {
			results = append(results, string(record.Value))
		}
	}
	if expected := n.commit(offset.Partition, offset.NextOffset); !slices.Equal(results, expected) {
		n.t.Errorf("a transaction has the results %v, expected %v", results, expected)
	}
	return &pb.WriteResponse{}, nil
}

// markProcessed marks the offsets from first to end.
func (n *transcriptNode) markProcessed(index int, first, end uint64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for offset := first; offset < end; offset++ {
		n.partition(uint32(index)).processed[offset] = true
	}
}

// play carries out a step of the node, or checks an expectation.
func (n *transcriptNode) play(step transcriptStep) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	index := uint32(step.index())
	p := n.partition(index)
	switch step.Do {
	case "append":
		var offsets []uint64
		if err := decodeStrictly(step.Records, &offsets); err != nil {
			return err
		}
		if step.Next == 0 {
			step.Next = offsets[len(offsets)-1] + 1
		}
		p.messages = append(p.messages, message{offsets: offsets, next: step.Next})
		n.sendRecords(index)
	case "gap":
		p.messages = append(p.messages, message{[]uint64{step.From}, step.To, true})
		n.sendRecords(index)
	case "assign":
		p.isGranted, p.committed = true, max(p.committed, step.Committed)
		if !step.Resumable {
			p.grantedAt = n.counter
		}
		n.assign(index)
	case "revoke":
		p.isGranted = false
		if a := n.current(index); a != nil {
			a.isRevoked = true
			revoke := &pb.ConsumeRevoke{AssignmentIds: []uint64{a.id}, DeadlineMs: 60000}
			n.send(&pb.ConsumeResponse{Message: &pb.ConsumeResponse_Revoke{Revoke: revoke}})
		}
	case "lose":
		p.isGranted = false
		if a := n.current(index); a != nil {
			a.isReleased = true
			n.send(&pb.ConsumeResponse{Message: &pb.ConsumeResponse_Lost{Lost: &pb.ConsumeLost{
				AssignmentIds: []uint64{a.id}, Reason: pb.LostReason_LOST_REASON_REASSIGNED,
			}}})
		}
	case "expel":
		n.expel()
	case "end":
		if step.Reason == "" {
			n.end(errBroken)
		} else {
			n.end(status.Error(step.Code, step.Reason+": the transcript ends the stream"))
		}
	case "drop_requests", "freeze":
		n.stream.isDeaf, n.stream.isFrozen = true, step.Do == "freeze"
	case "down", "up":
		n.isDown = step.Do == "down"
	case "expire_token":
		n.expiredTokens = append(n.expiredTokens, n.stream.token)
		n.end(errInvalidToken)
	case "recreate_group":
		n.group++
		n.expel()
	default:
		return n.check(step, p)
	}
	return nil
}

func (n *transcriptNode) check(step transcriptStep, p *logged) error {
	var holds bool
	switch step.Do {
	case "expect_committed":
		for index, expected := range step.Offsets {
			if found := n.partition(index).committed; found != expected {
				return fmt.Errorf("partition %d has committed %d, expected %d", index, found, expected)
			}
		}
		return nil
	case "expect_released", "expect_kept":
		isReleased := p.latest.isReleased || p.committed >= p.latest.recordsEnd
		holds = isReleased == (step.Do == "expect_released")
	case "expect_connected":
		holds = n.stream != nil
	case "expect_absent":
		holds = n.stream == nil
	case "expect_left":
		holds = n.stream == nil && n.hasLeft
	default:
		return fmt.Errorf("unknown step %q", step.Do)
	}
	if !holds {
		return fmt.Errorf("%s does not hold", step.Do)
	}
	return nil
}

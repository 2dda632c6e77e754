package quipu

import (
	"context"
	"errors"
	"slices"
	"testing"

	pb "quipu/v1"
)

// recordingCall records the assignments that a member pauses and resumes.
type recordingCall struct {
	pb.LogService_ConsumeClient
	paused, resumed []uint64
}

func (c *recordingCall) Send(request *pb.ConsumeRequest) error {
	c.paused = append(c.paused, request.GetPause().GetAssignmentIds()...)
	c.resumed = append(c.resumed, request.GetResume().GetAssignmentIds()...)
	return nil
}

func TestABacklogPausesOnlyItsTopicAndResumesWithTheUnservedPartitions(t *testing.T) {
	const quiet, served = 100, 17
	call := &recordingCall{}
	m := &member{stream: &stream{call: call}, assigned: map[uint64]*partition{}}
	m.assigned[quiet] = &partition{assignment: &pb.Assignment{Topic: "quiet"}}
	for id := range uint64(quiet) {
		m.assigned[id] = &partition{assignment: &pb.Assignment{Topic: "backlog"}, isStarted: true}
	}
	var arrivals []uint64
	for id := range uint64(served) {
		m.buffer.add(m.assigned[id], &chunk{records: make([]Record, 1), count: 1, bytes: 1 << 20})
		arrivals = append(arrivals, id)
	}
	m.grantCredit()
	if len(call.paused) != quiet || slices.Contains(call.paused, quiet) {
		t.Fatalf("paused %v, expected all assignments below %d", call.paused, quiet)
	}
	m.buffer.take(1)
	m.grantCredit()
	if len(call.resumed) != quiet || !slices.Equal(call.resumed[quiet-served:], arrivals) {
		t.Fatalf("resumed %v, expected all paused assignments, ending with %v", call.resumed, arrivals)
	}
}

func TestACommitOfAMemberThatHangsFailsWithoutJoiningAgain(t *testing.T) {
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	p := &partition{taken: 1, returned: 1}
	m := &member{former: []*partition{p}, idle: make(chan struct{}, 1), staying: ended}
	m.looping = ended
	m.waitUntilIdle()
	m.markProcessed(p, 1)
	if len(m.idle) > 0 {
		t.Error("the commit has woken the member")
	}
	if err := m.confirm(ended, p, 1); !errors.Is(err, ErrConflict) {
		t.Errorf("found %v, expected ErrConflict", err)
	}
}

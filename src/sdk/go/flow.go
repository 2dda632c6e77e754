package quipu

import (
	"cmp"
	"slices"
	"time"

	pb "quipu/v1"
)

const (
	// creditBytes may be on their way from the node.
	creditBytes = 4 << 20
	// bufferBytes is the size of the buffer above which the node gets no credit.
	bufferBytes = 32 << 20
	// partitionBytes is the size at which a partition is paused, to leave room for the others.
	partitionBytes = 2 << 20
)

// flow is the flow control of a member's stream, which bounds its buffer. No clock, no I/O.
type flow struct {
	usedCredit uint32
	grantedAt  time.Time
}

func (f *flow) isCreditDue() bool { return f.usedCredit >= creditBytes/4 }

// regulate returns the requests that pause and resume partitions, and that grant credit. Even
// without bytes, credit shows that the application is alive. wanted is the length of a batch.
func (f *flow) regulate(
	now time.Time, assigned map[uint64]*partition, b *buffer, wanted int,
) (requests []*pb.ConsumeRequest) {
	isTopicFull := fullTopics(assigned, b)
	var paused, resumed []uint64
	for id, p := range assigned {
		isFull := p.isStarted && b.count >= wanted &&
			(p.bytes >= partitionBytes || isTopicFull[p.assignment.Topic])
		if isFull && !p.isPaused {
			paused = append(paused, id)
		} else if !isFull && p.isPaused {
			resumed = append(resumed, id)
		}
		p.isPaused = isFull
	}
	if len(paused) > 0 {
		pause := &pb.ConsumeRequest_Pause{Pause: &pb.ConsumePause{AssignmentIds: paused}}
		requests = append(requests, &pb.ConsumeRequest{Message: pause})
	}
	if len(resumed) > 0 {
		// The node reads in this order, and the topic may be full again after a few partitions.
		slices.SortFunc(resumed, func(a, b uint64) int {
			return cmp.Compare(assigned[a].lastArrival, assigned[b].lastArrival)
		})
		resume := &pb.ConsumeRequest_Resume{Resume: &pb.ConsumeResume{AssignmentIds: resumed}}
		requests = append(requests, &pb.ConsumeRequest{Message: resume})
	}
	var bytes uint32
	if b.bytes < bufferBytes {
		bytes = f.usedCredit
	}
	if bytes >= creditBytes/4 || now.Sub(f.grantedAt) >= turn {
		f.usedCredit, f.grantedAt = f.usedCredit-bytes, now
		credit := &pb.ConsumeRequest_Credit{Credit: &pb.ConsumeCredit{Bytes: bytes}}
		requests = append(requests, &pb.ConsumeRequest{Message: credit})
	}
	return requests
}

// fullTopics reports which topics occupy more of the buffer than remains free for other topics.
func fullTopics(assigned map[uint64]*partition, b *buffer) map[string]bool {
	sizes := map[string]int{}
	for _, p := range assigned {
		sizes[p.assignment.Topic] += p.bytes
	}
	if len(sizes) == 1 {
		return nil
	}
	free := max(bufferBytes-b.bytes, 0)
	isFull := map[string]bool{}
	for topic, size := range sizes {
		isFull[topic] = size > free
	}
	return isFull
}

package quipu

import (
	"context"
	"maps"
	"math"
	"sync"

	pb "quipu/v1"
)

// ReadPosition is the next offset of a reader in each partition: see [ReaderConfig]. The zero value
// is the position of a reader that has not begun. It is safe for concurrent use.
type ReadPosition struct {
	mu      sync.Mutex
	topicID string
	key     []byte
	offsets map[int]int64
	// includesLostRecords is true if the reader has seen records that the topic has since lost.
	includesLostRecords bool
}

// PositionAt returns the position for the given offsets, such as ones that the application saved.
func PositionAt(offsets map[int]int64) *ReadPosition {
	return &ReadPosition{offsets: maps.Clone(offsets)}
}

// Offsets returns the next offset of each partition.
func (p *ReadPosition) Offsets() map[int]int64 { return p.Clone().offsets }

// Clone returns a snapshot. If another goroutine follows the topic, take the snapshot before you
// look at the state on which a conditional append is based.
func (p *ReadPosition) Clone() *ReadPosition {
	p.mu.Lock()
	defer p.mu.Unlock()
	return &ReadPosition{
		topicID:             p.topicID,
		key:                 p.key,
		offsets:             maps.Clone(p.offsets),
		includesLostRecords: p.includesLostRecords,
	}
}

func (p *ReadPosition) noteGap(gap Gap) {
	if p != nil && gap.FollowsLostRecords() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.includesLostRecords = true
	}
}

func (p *ReadPosition) advance(read *pb.ConsumeAssign, partition uint32, offset uint64) {
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.offsets == nil {
		p.offsets = map[int]int64{}
	}
	p.topicID, p.key, p.offsets[int(partition)] = read.TopicId, read.Key, int64(offset)
}

// SendIfUnchanged is like [Client.Send], but stores the record only if no record with its key
// follows the position of a reader. Without a key, no record at all may follow the position.
//
// It returns [ErrConditionFailed] if such a record exists, or if the node cannot rule that out.
// If another goroutine advances the position, pass a [ReadPosition.Clone] that you took before you
// read the state.
func (c *Client) SendIfUnchanged(
	ctx context.Context, topic string, record Record, since *ReadPosition,
) (Position, error) {
	if err := record.check(); err != nil {
		return Position{}, err
	}
	if since == nil {
		return Position{}, newError(ErrInvalidArgument, "since is nil: pass the position of a reader")
	}
	since = since.Clone()
	position := &pb.ReadPosition{
		TopicId:             since.topicID,
		Key:                 since.key,
		Offsets:             map[uint32]uint64{},
		IncludesLostRecords: since.includesLostRecords,
	}
	for partition, offset := range since.offsets {
		position.Offsets[uint32(partition)] = uint64(offset)
	}
	producer, err := c.borrowProducer(ctx)
	if err != nil {
		return Position{}, err
	}
	defer c.returnProducer(producer)
	request := &pb.ProduceRequest{
		Topic:          topic,
		Batch:          &pb.RecordBatch{Records: []*pb.LogRecord{record.message()}},
		Producer:       producer,
		UnchangedSince: position,
	}
	var stored pb.ProduceResponse
	timeout := min(c.config.timeout, deliveryTimeoutMax)
	settings := call{what: "sending", timeout: timeout, isRepeatable: true}
	err = c.invoke(ctx, settings, pb.LogService_Produce_FullMethodName, request, &stored)
	if err != nil {
		return Position{}, err
	}
	return Position{int(stored.Positions[0].Partition), int64(stored.BaseOffset)}, nil
}

// borrowProducer returns a producer id with an unused epoch. An epoch starts at sequence number 0
// in every partition, so a call is safe to repeat although the node chooses the partition.
func (c *Client) borrowProducer(ctx context.Context) (*pb.ProducerSequence, error) {
	select {
	case idle := <-c.idleProducers:
		return idle, nil
	default:
		begun, err := pb.NewLogServiceClient(c).InitProducer(ctx, &pb.InitProducerRequest{})
		return &pb.ProducerSequence{ProducerId: begun.GetProducerId()}, err
	}
}

func (c *Client) returnProducer(used *pb.ProducerSequence) {
	next := &pb.ProducerSequence{ProducerId: used.ProducerId, ProducerEpoch: used.ProducerEpoch + 1}
	if next.ProducerEpoch <= math.MaxInt16 {
		select {
		case c.idleProducers <- next:
		default:
		}
	}
}

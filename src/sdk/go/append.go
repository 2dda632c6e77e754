package quipu

import (
	"context"
	"math"

	pb "quipu/v1"
)

// SendOption changes a setting of [Client.Send] or [Client.Append].
type SendOption func(*sendOptions)

type sendOptions struct {
	partition *int
	messageID *string
}

// InPartition chooses the partition. By default, the key selects it.
func InPartition(partition int) SendOption {
	return func(o *sendOptions) { o.partition = &partition }
}

// WithMessageID makes a call store nothing if its partition has stored records with the same id in
// the last five minutes. The call then returns the offsets of those records. This is the only safe
// way to send records again after [ErrOutcomeUnknown].
func WithMessageID(id string) SendOption { return func(o *sendOptions) { o.messageID = &id } }

// Condition is the condition of [Client.Append].
type Condition struct {
	since    *Position
	ifAbsent bool
}

// UnchangedSince requires that no record with the key follows the position of a reader. Without a
// key, no record at all may follow it.
func UnchangedSince(position Position) Condition { return Condition{since: &position} }

// IfAbsent requires that the key has no record, or that its last record is a tombstone.
func IfAbsent() Condition { return Condition{ifAbsent: true} }

// Send stores one record exactly once, and returns its offset once it is acknowledged. For many
// records from one goroutine, a [Producer] is much faster.
//
// Send returns [ErrNotFound] if the topic does not exist. If the context ends first, Send returns
// [ErrOutcomeUnknown], and the record may still be stored.
func (c *Client) Send(
	ctx context.Context, topic string, record Record, options ...SendOption,
) (RecordMetadata, error) {
	o, err := newSendOptions(options)
	if err != nil {
		return RecordMetadata{}, err
	}
	if o.messageID != nil {
		stored, err := c.store(ctx, &pb.ProduceRequest{Topic: topic}, []Record{record}, o)
		if err != nil {
			return RecordMetadata{}, err
		}
		return stored[0], nil
	}
	producer, err := c.sharedProducer(ctx, topic)
	if err != nil {
		return RecordMetadata{}, err
	}
	partition := byKey
	if o.partition != nil {
		partition = *o.partition
	}
	delivery, err := producer.send(ctx, partition, &record)
	if err != nil {
		return RecordMetadata{}, err
	}
	return delivery.Wait(ctx)
}

// Append stores records with the same key atomically if a condition holds, and returns their
// offsets. Together, the records can have up to 3.5 MiB.
//
// It returns [ErrConditionFailed] if the condition does not hold, or if the node cannot verify it,
// and [ErrStalePosition] if catching up cannot help, because the topic's history has changed.
func (c *Client) Append(
	ctx context.Context, topic string, records []Record, condition Condition, options ...SendOption,
) ([]RecordMetadata, error) {
	o, err := newSendOptions(options)
	if err != nil {
		return nil, err
	}
	if len(records) == 0 || condition == (Condition{}) {
		return nil, newError(ErrInvalidArgument, "Append needs at least one record and a condition")
	}
	request := &pb.ProduceRequest{Topic: topic, IfAbsent: condition.ifAbsent}
	if condition.since != nil {
		if request.UnchangedSince, err = condition.since.message(); err != nil {
			return nil, err
		}
	}
	return c.store(ctx, request, records, o)
}

func newSendOptions(options []SendOption) (o sendOptions, err error) {
	for _, option := range options {
		option(&o)
	}
	if o.messageID != nil && *o.messageID == "" {
		return o, newError(ErrInvalidArgument, "a message id must not be empty")
	}
	if o.partition != nil {
		return o, checkPartition(*o.partition)
	}
	return o, nil
}

// store stores records with a call of their own, which a message id or a producer id makes safe to
// repeat.
func (c *Client) store(
	ctx context.Context, request *pb.ProduceRequest, records []Record, o sendOptions,
) ([]RecordMetadata, error) {
	encoded, err := encodeRecords(records...)
	if err != nil {
		return nil, err
	}
	request.Batch = plainBatch(encoded)
	if o.partition != nil {
		request.Partition = new(uint32(*o.partition))
	}
	if o.messageID != nil {
		request.MessageId = *o.messageID
	} else {
		if request.Producer, err = c.borrowProducer(ctx); err != nil {
			return nil, err
		}
		defer c.returnProducer(request.Producer)
	}
	var response pb.ProduceResponse
	timeout := min(c.config.timeout, deliveryTimeoutMax)
	settings := call{what: "sending", timeout: timeout, isRepeatable: true}
	err = c.invoke(ctx, settings, pb.LogService_Produce_FullMethodName, request, &response)
	if err != nil {
		return nil, err
	}
	if len(response.Positions) == 0 {
		return []RecordMetadata{{int(request.GetPartition()), int64(response.BaseOffset)}}, nil
	}
	stored := make([]RecordMetadata, len(response.Positions))
	for i, at := range response.Positions {
		stored[i] = RecordMetadata{int(at.Partition), int64(at.GetOffset())}
	}
	return stored, nil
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

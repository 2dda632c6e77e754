package quipu

import (
	"encoding/binary"
	"fmt"
	"time"

	pb "quipu/v1"
)

// Record is a record of a topic. To send one, set Value, and any of the other fields above Topic.
//
// The keys and values of consumed records share blocks of about 1 MiB. To keep a few of them for
// long, copy them with bytes.Clone.
type Record struct {
	// Key selects the partition, so that records with the same key keep their order. Nil means no
	// key.
	Key []byte
	// Value is the content. Nil deletes the key in a compacted topic.
	Value []byte
	// Headers are named values, for example "traceparent".
	Headers Headers
	// EventTime is the time of the event by the producer's clock. Optional.
	EventTime time.Time
	// Delay postpones delivery by queues. Other readers receive the record immediately.
	Delay time.Duration

	// Topic, Partition and Offset identify a record that was read. Sending ignores them.
	Topic     string
	Partition int
	Offset    int64
	// Time is the time at which the cluster stored the record. Sending ignores it.
	Time time.Time

	// source is the assignment in which a member has received the record.
	source *partition
}

// TopicPartition is a partition of a topic.
type TopicPartition struct {
	Topic     string
	Partition int
}

// Header is a named value of a record. A nil Value is a null header, which differs from an empty
// one.
type Header struct {
	Name  string
	Value []byte
}

// Headers are the headers of a record, in their order. A name can occur several times.
type Headers []Header

// Get returns the value of the last header with this name, or "" if there is none.
func (h Headers) Get(name string) string {
	for i := len(h) - 1; i >= 0; i-- {
		if h[i].Name == name {
			return string(h[i].Value)
		}
	}
	return ""
}

// Set replaces all headers with this name by one header. It does not change copies of the record.
func (h *Headers) Set(name, value string) {
	kept := make(Headers, 0, len(*h)+1)
	for _, header := range *h {
		if header.Name != name {
			kept = append(kept, header)
		}
	}
	*h = append(kept, Header{name, []byte(value)})
}

// Keys returns the names of the headers. With Get and Set, this lets *Headers carry the trace
// context of OpenTelemetry.
func (h Headers) Keys() []string {
	names := make([]string, len(h))
	for i, header := range h {
		names[i] = header.Name
	}
	return names
}

// RecordMetadata is the partition and the offset at which a record is stored.
type RecordMetadata struct {
	Partition int
	Offset    int64
}

// Gap describes records that were deleted before they were read, or skipped offsets.
type Gap struct {
	Topic     string
	Partition int
	// From is the first missing offset, and To is the offset at which reading continues.
	From, To int64
	// IsSkip is true if the partition has skipped these offsets after a recovery, a failover or
	// a restore. Records previously stored at these offsets may have been lost.
	IsSkip bool
	// FollowsLostRecords is true if the consumer has read records that are now lost.
	FollowsLostRecords bool
}

func gapOf(topic string, partition int, gap *pb.ConsumeGap) *Gap {
	from, to := int64(gap.FromOffset), int64(gap.ToOffset)
	return &Gap{topic, partition, from, to, gap.IsSkip, gap.FollowsLostRecords}
}

// String returns a human-readable description of the gap.
func (g Gap) String() string {
	if g.IsSkip {
		return fmt.Sprintf("%s/%d was recreated or may have lost records, and continues at offset %d",
			g.Topic, g.Partition, g.To)
	}
	return fmt.Sprintf("the records of %s/%d from offset %d to %d were deleted before they were read",
		g.Topic, g.Partition, g.From, g.To-1)
}

// Place is a point in a partition at which reading begins or ends. The zero value selects the
// default of the field in which it is used.
type Place struct {
	spec     *pb.OffsetSpec
	position *pb.Position
	err      error
}

// Earliest is the place of the first record that can be read.
func Earliest() Place { return boundary(pb.LogBoundary_LOG_BOUNDARY_EARLIEST) }

// Latest is the place after the last record.
func Latest() Place { return boundary(pb.LogBoundary_LOG_BOUNDARY_LATEST) }

// AtOffset is the place of the record with this offset.
func AtOffset(offset int64) Place {
	if offset < 0 {
		return Place{err: newError(ErrInvalidArgument, "an offset must be 0 or above, not %d", offset)}
	}
	return Place{spec: offsetSpec(uint64(offset))}
}

// AtTime is the place of the first record that the cluster stored at this time or later. If the
// event times of the records are far from it, a reader logs a warning, and a new group is refused:
// use [AtEventTime] or [AtAppendTime] then.
func AtTime(t time.Time) Place {
	return Place{spec: &pb.OffsetSpec{Spec: &pb.OffsetSpec_TimeMs{TimeMs: t.UnixMilli()}}}
}

// AtAppendTime is like [AtTime], for a program that means the append time in any case.
func AtAppendTime(t time.Time) Place {
	spec := &pb.OffsetSpec_AppendTimeMs{AppendTimeMs: t.UnixMilli()}
	return Place{spec: &pb.OffsetSpec{Spec: spec}}
}

// AtEventTime is the place of the first record whose event time, or else append time, is this time
// or later.
func AtEventTime(t time.Time) Place {
	return Place{spec: &pb.OffsetSpec{Spec: &pb.OffsetSpec_EventTimeMs{EventTimeMs: t.UnixMilli()}}}
}

// AtPosition is the place at which an earlier [Reader] has ended. Partitions that the position
// lacks begin at their first records. It is only valid as the start of a reader.
func AtPosition(position Position) Place {
	message, err := position.message()
	return Place{position: message, err: err}
}

func boundary(end pb.LogBoundary) Place {
	return Place{spec: &pb.OffsetSpec{Spec: &pb.OffsetSpec_Boundary{Boundary: end}}}
}

func offsetSpec(offset uint64) *pb.OffsetSpec {
	return &pb.OffsetSpec{Spec: &pb.OffsetSpec_Offset{Offset: offset}}
}

// or returns the message for the place, or that for fallback if the place is the zero value.
func (p Place) or(fallback Place) (*pb.OffsetSpec, error) {
	if p == (Place{}) {
		return fallback.spec, nil
	}
	if p.position != nil {
		return nil, newError(ErrInvalidArgument, "only a reader can start at a position")
	}
	return p.spec, p.err
}

func headersOf(messages []*pb.Header) Headers {
	var headers Headers
	for _, message := range messages {
		headers = append(headers, Header{message.Name, message.Value})
	}
	return headers
}

func eventTimeOf(ms *int64) time.Time {
	if ms == nil {
		return time.Time{}
	}
	return time.UnixMilli(*ms)
}

// hashKey returns the lower 31 bits of MurmurHash2 with Kafka's seed. All clients place keys by it.
func hashKey(key []byte) int {
	const multiplier = 0x5bd1e995
	hash := 0x9747b28c ^ uint32(len(key))
	for ; len(key) >= 4; key = key[4:] {
		word := binary.LittleEndian.Uint32(key) * multiplier
		hash = hash*multiplier ^ (word^word>>24)*multiplier
	}
	if len(key) > 0 {
		var rest [4]byte
		copy(rest[:], key)
		hash = (hash ^ binary.LittleEndian.Uint32(rest[:])) * multiplier
	}
	hash = (hash ^ hash>>13) * multiplier
	return int((hash ^ hash>>15) & 0x7fffffff)
}

package quipu

import (
	"encoding/binary"
	"fmt"
	"strconv"
	"time"
	"unicode/utf8"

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

// Header is a named value of a record.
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

// Position is the location of a stored record in its topic.
type Position struct {
	Partition int
	Offset    int64
}

// Gap describes records that were deleted before they were read, or skipped offsets.
type Gap struct {
	Topic     string
	Partition int
	// From is the first missing offset, and To is the offset at which reading continues.
	From, To int64
	// IsSkip is true if the partition has skipped these offsets after a recovery, a forced move or
	// a restore. Records previously stored at these offsets may have been lost.
	IsSkip bool
}

// FollowsLostRecords reports whether the reader has read records that are now lost, so its position
// was in the skip.
func (g Gap) FollowsLostRecords() bool {
	const skipOffsets = 1_000_000_000
	return g.IsSkip && (g.To-g.From)%skipOffsets != 0
}

// String returns a human-readable description of the gap.
func (g Gap) String() string {
	if g.IsSkip {
		return fmt.Sprintf("%s/%d may have lost records, and continues at offset %d",
			g.Topic, g.Partition, g.To)
	}
	return fmt.Sprintf("the records of %s/%d from offset %d to %d were deleted before they were read",
		g.Topic, g.Partition, g.From, g.To-1)
}

// Place is a point in a partition at which reading begins or ends. The zero value selects the
// default of the field in which it is used.
type Place struct {
	spec *pb.OffsetSpec
	err  error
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

// AtTime is the place of the first record that the cluster stored at this time or later.
func AtTime(t time.Time) Place {
	return Place{spec: &pb.OffsetSpec{Spec: &pb.OffsetSpec_TimeMs{TimeMs: t.UnixMilli()}}}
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
	return p.spec, p.err
}

// check returns an error if the record cannot be encoded.
func (r *Record) check() error {
	for _, header := range r.Headers {
		if !utf8.ValidString(header.Name) {
			return newError(ErrInvalidArgument, "the name of a header must be UTF-8, not %q", header.Name)
		}
	}
	return nil
}

// message returns the message for a record that the application sends. It shares the record's
// bytes.
func (r *Record) message() *pb.LogRecord {
	message := &pb.LogRecord{Key: r.Key, Value: r.Value}
	headers := r.Headers
	if r.Delay > 0 {
		// A job that is sent again still has the header of its earlier delay.
		headers.Set("deliver-at-ms", strconv.FormatInt(time.Now().Add(r.Delay).UnixMilli(), 10))
	}
	for _, header := range headers {
		message.Headers = append(message.Headers, &pb.Header{Name: header.Name, Value: header.Value})
	}
	if !r.EventTime.IsZero() {
		ms := r.EventTime.UnixMilli()
		message.EventTimeMs = &ms
	}
	return message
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

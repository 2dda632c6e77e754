package quipu

import (
	"bytes"
	"slices"
	"sync"
	"time"

	"github.com/klauspost/compress/zstd"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "quipu/v1"
)

// chunkBytes is the size to which the records of a chunk decompress, unless one batch is larger.
const chunkBytes = 1 << 20

// acceptedCodecs are the codecs that the node does not need to decompress for this library.
var acceptedCodecs = []pb.Codec{pb.Codec_CODEC_ZSTD}

var errMalformed = newError(nil, "the node has sent malformed records")

// response is a message of a Consume call. Its chunks replace the batches of its data.
type response struct {
	pb.ConsumeResponse
	// chunks has at least one chunk for a data message. Only a single one can be without records.
	chunks []*chunk
	// reuses is true if the application does not keep records.
	reuses bool
}

// chunk is a gap, or records of one partition that are decoded when the application takes them.
type chunk struct {
	topic     string
	partition int
	batches   []storedBatch
	gap       *Gap
	// count is the number of records that the application has not taken.
	count int
	// bytes is the size of all records without compression.
	bytes int
	// nextOffset is the offset at which reading continues after the chunk.
	nextOffset uint64
	// records has the records that the application has not taken, once they are decoded.
	records []Record
	reuses  bool
	// memory holds the records. The last chunk of a message also frees the received bytes.
	memory   *memory
	received *[]byte
}

// storedBatch is a StoredBatch whose records are still encoded, and perhaps compressed.
type storedBatch struct {
	offset, timeMs    int64
	count             int
	plain, compressed []byte
	bytes             int
}

// memory is what the records of a chunk refer to, besides the received bytes.
type memory struct {
	records []Record
	headers Headers
	plain   []byte
}

var (
	freeMemory = sync.Pool{New: func() any { return new(memory) }}
	freeBytes  = sync.Pool{New: func() any { return new([]byte) }}
)

// The decoder starts no goroutine for DecodeAll. Its only errors are those of invalid options.
var decoder = sync.OnceValue(func() *zstd.Decoder {
	decoder, _ := zstd.NewReader(nil, zstd.WithDecoderConcurrency(0))
	return decoder
})

// responseCodec decodes responses. The generated code would allocate and copy each key and value,
// which takes most of the time of a consumer.
type responseCodec struct{ encoding.CodecV2 }

func (responseCodec) Unmarshal(frames mem.BufferSlice, into any) error {
	r := into.(*response)
	received := new([]byte)
	if r.reuses {
		received = freeBytes.Get().(*[]byte)
		*received = slices.Grow((*received)[:0], frames.Len())[:frames.Len()]
		frames.CopyTo(*received)
	} else {
		parts := make([][]byte, len(frames))
		for i, frame := range frames {
			parts[i] = frame.ReadOnlyData()
		}
		// Unlike make, Join does not clear the memory first.
		*received = bytes.Join(parts, nil)
	}
	if f := (fields{rest: *received}); f.next() && f.number == 5 { // ConsumeResponse.data
		return r.decodeData(f.bytes, received)
	}
	return proto.Unmarshal(*received, &r.ConsumeResponse)
}

// decodeData decodes a ConsumeData, except for its records.
func (r *response) decodeData(encoded []byte, received *[]byte) error {
	data := &pb.ConsumeData{}
	last := &chunk{}
	r.Message, r.chunks = &pb.ConsumeResponse_Data{Data: data}, []*chunk{last}
	f := fields{rest: encoded}
	for f.next() {
		switch f.number {
		case 1:
			data.AssignmentId = f.integer
		case 2:
			b, err := decodeBatch(f.bytes)
			if err != nil {
				return err
			}
			if last.bytes >= chunkBytes {
				last.nextOffset, last = uint64(b.offset), &chunk{}
				r.chunks = append(r.chunks, last)
			}
			last.batches = append(last.batches, b)
			last.count += b.count
			last.bytes += b.bytes
		case 3:
			data.NextOffset = f.integer
		case 4:
			data.HighWatermark = f.integer
		case 5:
			data.CreditUsedBytes = uint32(f.integer)
		case 6:
			data.Topic = string(f.bytes)
		case 7:
			data.Partition = uint32(f.integer)
		}
	}
	last.nextOffset, last.received = data.NextOffset, received
	for _, c := range r.chunks {
		c.topic, c.partition, c.reuses = data.Topic, int(data.Partition), r.reuses
	}
	return f.err
}

func decodeBatch(encoded []byte) (b storedBatch, err error) {
	f := fields{rest: encoded}
	for f.next() {
		switch f.number {
		case 1:
			b.offset = int64(f.integer)
		case 2:
			b.count = int(uint32(f.integer))
		case 3:
			b.timeMs = int64(f.integer)
		case 6:
			b.plain, b.bytes = f.bytes, len(f.bytes)
		}
	}
	// A compressed RecordBatch has no records, so this reads at most one of them.
	for inner := (fields{rest: b.plain}); inner.next() && inner.number != 2; {
		switch {
		case inner.number == 4 && inner.integer > 0:
			b.bytes = int(uint32(inner.integer))
		case inner.number == 5 && len(inner.bytes) > 0:
			b.compressed = inner.bytes
		}
	}
	if b.count > b.bytes {
		return b, errMalformed
	}
	return b, f.err
}

// decode fills c.records, unless it has done that before. source is the assignment of a member.
func (c *chunk) decode(source *partition) error {
	if c.memory != nil || c.count == 0 {
		return nil
	}
	m := new(memory)
	if c.reuses {
		m = freeMemory.Get().(*memory)
	}
	m.records, m.headers, m.plain = slices.Grow(m.records[:0], c.count), m.headers[:0], m.plain[:0]
	for _, b := range c.batches {
		if b.compressed != nil {
			if m.plain == nil {
				m.plain = make([]byte, 0, c.bytes)
			}
			start := len(m.plain)
			var err error
			if m.plain, err = decoder().DecodeAll(b.compressed, m.plain); err != nil {
				return newError(nil, "cannot decompress records of %s: %v", c.topic, err)
			}
			b.plain = m.plain[start:]
		}
		first := Record{Topic: c.topic, Partition: c.partition, Offset: b.offset, source: source}
		first.Time = time.UnixMilli(b.timeMs)
		if err := m.decodeRecords(b.plain, first); err != nil {
			return err
		}
	}
	if len(m.records) != c.count {
		return errMalformed
	}
	c.memory, c.records = m, m.records
	return nil
}

// free lets later chunks overwrite the records, if the application has allowed that.
func (c *chunk) free() {
	if c.reuses && c.memory != nil {
		freeMemory.Put(c.memory)
	}
	if c.reuses && c.received != nil {
		freeBytes.Put(c.received)
	}
}

// decodeRecords appends the records of an uncompressed RecordBatch. They begin as copies of next.
func (m *memory) decodeRecords(encoded []byte, next Record) error {
	f := fields{rest: encoded}
	for f.next() {
		if f.number == 2 {
			m.records = append(m.records, next)
			next.Offset++
			if err := m.decodeRecord(f.bytes, &m.records[len(m.records)-1]); err != nil {
				return err
			}
		}
	}
	return f.err
}

func (m *memory) decodeRecord(encoded []byte, record *Record) error {
	first := len(m.headers)
	f := fields{rest: encoded}
	for f.next() {
		switch f.number {
		case 1:
			record.Key = f.bytes
		case 2:
			record.Value = f.bytes
		case 3:
			if err := m.decodeHeader(f.bytes, len(m.headers)-first); err != nil {
				return err
			}
		case 4:
			record.EventTime = time.UnixMilli(int64(f.integer))
		}
	}
	if end := len(m.headers); end > first {
		record.Headers = m.headers[first:end:end]
	}
	return f.err
}

// decodeHeader appends the header with this index in the last record.
func (m *memory) decodeHeader(encoded []byte, index int) error {
	var header Header
	// Consecutive records usually have the same names, which then share their strings.
	if n := len(m.records); n > 1 && index < len(m.records[n-2].Headers) {
		header.Name = m.records[n-2].Headers[index].Name
	}
	var name []byte
	f := fields{rest: encoded}
	for f.next() {
		switch f.number {
		case 1:
			name = f.bytes
		case 2:
			header.Value = f.bytes
		}
	}
	if header.Name != string(name) {
		header.Name = string(name)
	}
	if m.headers == nil {
		m.headers = make(Headers, 0, cap(m.records))
	}
	m.headers = append(m.headers, header)
	return f.err
}

// fields scans the fields of a Protobuf message. The value of the current one is bytes or integer.
type fields struct {
	rest    []byte
	number  protowire.Number
	bytes   []byte
	integer uint64
	err     error
}

// next advances to the next field. It returns false at the end, and after setting err.
func (f *fields) next() bool {
	if len(f.rest) == 0 {
		return false
	}
	number, kind, length := protowire.Number(f.rest[0]>>3), protowire.Type(f.rest[0]&7), 1
	if f.rest[0] >= 0x80 {
		if number, kind, length = protowire.ConsumeTag(f.rest); length < 0 {
			return f.fail()
		}
	}
	value := f.rest[length:]
	f.number, f.bytes, f.integer = number, nil, 0
	switch kind {
	case protowire.BytesType:
		f.bytes, length = protowire.ConsumeBytes(value)
		// An append to a value must not change the next one.
		f.bytes = slices.Clip(f.bytes)
	case protowire.VarintType:
		f.integer, length = protowire.ConsumeVarint(value)
	default:
		length = protowire.ConsumeFieldValue(number, kind, value)
	}
	if length < 0 {
		return f.fail()
	}
	f.rest = value[length:]
	return true
}

func (f *fields) fail() bool {
	f.err = errMalformed
	return false
}

package quipu

import (
	"strconv"
	"sync"
	"time"
	"unicode/utf8"

	"github.com/klauspost/compress/zstd"
	"google.golang.org/protobuf/encoding/protowire"

	pb "quipu/v1"
)

// The generated code would need an object for each record and each header. So records are encoded
// and decoded directly, with these tags of record.proto.
const (
	recordTag      = 2<<3 | byte(protowire.BytesType)
	keyTag         = 1<<3 | byte(protowire.BytesType)
	valueTag       = 2<<3 | byte(protowire.BytesType)
	headerTag      = 3<<3 | byte(protowire.BytesType)
	eventTimeTag   = 4<<3 | byte(protowire.VarintType)
	headerNameTag  = 1<<3 | byte(protowire.BytesType)
	headerValueTag = 2<<3 | byte(protowire.BytesType)
)

// prepare validates a record that the application sends, turns its delay into a header, and returns
// its encoded size.
func (r *Record) prepare() (size int, err error) {
	if r.Delay > 0 {
		// A job that is sent again still has the header of its earlier delay.
		r.Headers.Set("deliver-at-ms", strconv.FormatInt(time.Now().Add(r.Delay).UnixMilli(), 10))
	}
	for _, header := range r.Headers {
		if !utf8.ValidString(header.Name) {
			return 0, newError(ErrInvalidArgument,
				"the name of a header must be UTF-8, not %q", header.Name)
		}
		size += 1 + protowire.SizeBytes(header.size())
	}
	if !r.EventTime.IsZero() {
		size += 1 + protowire.SizeVarint(uint64(r.EventTime.UnixMilli()))
	}
	return size + optionalSize(r.Key) + optionalSize(r.Value), nil
}

// appendTo appends a prepared record to an encoded RecordBatch.
func (r *Record) appendTo(batch []byte, size int) []byte {
	batch = protowire.AppendVarint(append(batch, recordTag), uint64(size))
	batch = appendOptional(batch, keyTag, r.Key)
	batch = appendOptional(batch, valueTag, r.Value)
	for _, header := range r.Headers {
		batch = protowire.AppendVarint(append(batch, headerTag), uint64(header.size()))
		batch = protowire.AppendString(append(batch, headerNameTag), header.Name)
		batch = appendOptional(batch, headerValueTag, header.Value)
	}
	if !r.EventTime.IsZero() {
		batch = protowire.AppendVarint(append(batch, eventTimeTag), uint64(r.EventTime.UnixMilli()))
	}
	return batch
}

// encodeRecords returns the encoded RecordBatch of some records.
func encodeRecords(records ...Record) (batch []byte, err error) {
	for _, record := range records {
		size, err := record.prepare()
		if err != nil {
			return nil, err
		}
		batch = record.appendTo(batch, size)
	}
	return batch, nil
}

func (h Header) size() int { return 1 + protowire.SizeBytes(len(h.Name)) + optionalSize(h.Value) }

func optionalSize(bytes []byte) int {
	if bytes == nil {
		return 0
	}
	return 1 + protowire.SizeBytes(len(bytes))
}

func appendOptional(encoded []byte, tag byte, bytes []byte) []byte {
	if bytes == nil {
		return encoded
	}
	return protowire.AppendBytes(append(encoded, tag), bytes)
}

// plainBatch returns the message for an encoded RecordBatch.
func plainBatch(encoded []byte) *pb.RecordBatch {
	// Protobuf writes unknown fields as they are, so the records need not be encoded again.
	batch := &pb.RecordBatch{}
	batch.ProtoReflect().SetUnknown(encoded)
	return batch
}

// The encoder starts no goroutine for EncodeAll. Its only errors are those of invalid options.
var encoder = sync.OnceValue(func() *zstd.Encoder {
	encoder, _ := zstd.NewWriter(nil,
		zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithWindowSize(1<<20))
	return encoder
})

// compressedBatch is like plainBatch, but compresses the records if that makes them smaller.
func compressedBatch(encoded []byte, count int) *pb.RecordBatch {
	compressed := encoder().EncodeAll(encoded, nil)
	// Nodes refuse batches that expand more than 100 times, or to more than 16 MiB.
	if len(compressed) >= len(encoded) || len(encoded) > min(100*len(compressed), 16<<20) {
		return plainBatch(encoded)
	}
	return &pb.RecordBatch{
		Codec:             pb.Codec_CODEC_ZSTD,
		RecordCount:       uint32(count),
		UncompressedBytes: uint32(len(encoded)),
		Compressed:        compressed,
	}
}

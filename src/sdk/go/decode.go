package quipu

import (
	"iter"
	"time"

	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "quipu/v1"
)

// response is a message of a Consume call. Its records replace the batches of its data.
type response struct {
	pb.ConsumeResponse
	records []Record
	err     error
}

// responseCodec decodes responses. The generated code would allocate and copy each key and value,
// which takes most of the time of a consumer.
type responseCodec struct{ encoding.CodecV2 }

func (responseCodec) Unmarshal(received mem.BufferSlice, into any) error {
	r := into.(*response)
	encoded := received.Materialize()
	for f := range r.fields(encoded) {
		if f.number == 5 { // ConsumeResponse.data
			r.decodeData(f.bytes)
			return r.err
		}
	}
	return proto.Unmarshal(encoded, &r.ConsumeResponse)
}

// decodeData decodes a ConsumeData with uncompressed batches.
func (r *response) decodeData(encoded []byte) {
	var rest []byte
	var batches []storedBatch
	count := 0
	for f := range r.fields(encoded) {
		if f.number == 2 { // batches
			batches = append(batches, r.decodeBatch(f.bytes))
			count += batches[len(batches)-1].count
		} else {
			rest = append(rest, f.encoded...)
		}
	}
	data := &pb.ConsumeData{}
	r.unmarshal(rest, data)
	r.Message = &pb.ConsumeResponse_Data{Data: data}
	r.records = make([]Record, 0, min(count, len(encoded)))
	for _, b := range batches {
		next := Record{Topic: data.Topic, Partition: int(data.Partition), Offset: b.offset}
		next.Time = time.UnixMilli(b.timeMs)
		for f := range r.fields(b.encoded) {
			if f.number == recordsField {
				r.records = append(r.records, next)
				r.decodeRecord(f.bytes, &r.records[len(r.records)-1])
				next.Offset++
			}
		}
	}
}

// storedBatch is a StoredBatch whose records are still encoded.
type storedBatch struct {
	offset, timeMs int64
	count          int
	encoded        []byte
}

func (r *response) decodeBatch(encoded []byte) (b storedBatch) {
	for f := range r.fields(encoded) {
		switch f.number {
		case 1:
			b.offset = f.integer
		case 2:
			b.count = int(uint32(f.integer))
		case 3:
			b.timeMs = f.integer
		case 6:
			b.encoded = f.bytes
		}
	}
	return b
}

// decodeRecord decodes a LogRecord.
func (r *response) decodeRecord(encoded []byte, record *Record) {
	for f := range r.fields(encoded) {
		switch f.number {
		case 1:
			record.Key = f.bytes
		case 2:
			record.Value = f.bytes
		case 3:
			var header pb.Header
			r.unmarshal(f.bytes, &header)
			record.Headers = append(record.Headers, Header{header.Name, header.Value})
		case 4:
			record.EventTime = time.UnixMilli(f.integer)
		}
	}
}

func (r *response) unmarshal(encoded []byte, into proto.Message) {
	if err := proto.Unmarshal(encoded, into); err != nil {
		r.err = err
	}
}

// field is a field of a Protobuf message. Its value is bytes or integer.
type field struct {
	number         protowire.Number
	encoded, bytes []byte
	integer        int64
}

// fields iterates over the fields of a message. It sets r.err if the message is malformed.
func (r *response) fields(encoded []byte) iter.Seq[field] {
	return func(yield func(field) bool) {
		for len(encoded) > 0 {
			number, kind, length := protowire.ConsumeField(encoded)
			if length < 0 {
				r.err = protowire.ParseError(length)
				return
			}
			// The capacity is limited, so that an append to a value cannot change the next one.
			f := field{number: number, encoded: encoded[:length:length]}
			_, _, tagLength := protowire.ConsumeTag(encoded)
			switch kind {
			case protowire.BytesType:
				f.bytes, _ = protowire.ConsumeBytes(f.encoded[tagLength:])
			case protowire.VarintType:
				value, _ := protowire.ConsumeVarint(f.encoded[tagLength:])
				f.integer = int64(value)
			}
			if encoded = encoded[length:]; !yield(f) {
				return
			}
		}
	}
}

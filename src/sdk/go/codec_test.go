package quipu

import (
	"encoding/hex"
	"encoding/json"
	"math/rand/v2"
	"os"
	"reflect"
	"testing"
	"time"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "quipu/v1"
)

func TestTheCommonVectorsOfPositionsHold(t *testing.T) {
	var vectors struct {
		Valid []struct {
			Text      string
			Canonical *string
			Offsets   map[int]int64
			TopicID   string  `json:"topic_id"`
			KeyHex    *string `json:"key_hex"`
			Lost      bool
		}
		Invalid []string
	}
	content, err := os.ReadFile("../../../proto/positions.json")
	if err != nil || json.Unmarshal(content, &vectors) != nil || len(vectors.Valid) == 0 {
		t.Fatal("cannot read the vectors", err)
	}
	for _, v := range vectors.Valid {
		position, err := ParsePosition(v.Text)
		message, _ := position.message()
		if v.Canonical == nil {
			v.Canonical = &v.Text
		}
		hasKey := (message.Key == nil) == (v.KeyHex == nil) &&
			(v.KeyHex == nil || hex.EncodeToString(message.Key) == *v.KeyHex)
		if err != nil || string(position) != *v.Canonical || message.TopicId != v.TopicID || !hasKey ||
			!reflect.DeepEqual(position.Offsets(), v.Offsets) || position.IncludesLostRecords() != v.Lost {
			t.Errorf("%q is parsed as %v: %v", v.Text, message, err)
		}
	}
	for _, text := range vectors.Invalid {
		if _, err := ParsePosition(text); err == nil {
			t.Errorf("%q is accepted", text)
		}
	}
}

func randomBytes(random *rand.Rand) []byte {
	if random.IntN(4) == 0 {
		return nil
	}
	bytes := make([]byte, []int{0, 1, 127, 128, 20_000}[random.IntN(5)])
	for i := range bytes {
		bytes[i] = byte(random.IntN(256) / 64 * 85)
	}
	return bytes
}

func randomRecord(random *rand.Rand) (Record, *pb.LogRecord) {
	record := Record{Key: randomBytes(random), Value: randomBytes(random)}
	message := &pb.LogRecord{Key: record.Key, Value: record.Value}
	for range random.IntN(4) {
		header := Header{[]string{"", "a", "b", "größe"}[random.IntN(4)], randomBytes(random)}
		record.Headers = append(record.Headers, header)
		message.Headers = append(message.Headers, &pb.Header{Name: header.Name, Value: header.Value})
	}
	if random.IntN(2) == 0 {
		message.EventTimeMs = new(random.Int64N(1<<42) - 1<<41)
		record.EventTime = time.UnixMilli(*message.EventTimeMs)
	}
	return record, message
}

func TestTheDirectCodecsAgreeWithTheGeneratedCode(t *testing.T) {
	for seed := range uint64(100) {
		random := rand.New(rand.NewPCG(seed, 0))
		data := &pb.ConsumeData{Topic: "orders", Partition: uint32(seed % 2), AssignmentId: seed}
		var expected []Record
		for range random.IntN(20) {
			stored := &pb.StoredBatch{BaseOffset: data.NextOffset, Batch: &pb.RecordBatch{}}
			stored.AppendTimeMs = int64(seed)
			var records []Record
			for range 1 + random.IntN(10) {
				record, message := randomRecord(random)
				record.Topic, record.Partition = data.Topic, int(data.Partition)
				record.Offset, record.Time = int64(data.NextOffset), time.UnixMilli(int64(seed))
				records, stored.Batch.Records = append(records, record), append(stored.Batch.Records, message)
				stored.RecordCount++
				data.NextOffset++
			}
			var decoded pb.RecordBatch
			encoded, err := encodeRecords(records...)
			if err != nil || proto.Unmarshal(encoded, &decoded) != nil ||
				!proto.Equal(&decoded, stored.Batch) {
				t.Fatalf("seed %d: the encoding differs: %v", seed, err)
			}
			if random.IntN(2) == 0 {
				stored.Batch = compressedBatch(encoded, len(records))
				// A batch that a node has compressed ends with a field that the API does not define.
				if stored.Batch.Compressed != nil && seed%2 == 0 {
					tag := protowire.AppendTag(nil, 14, protowire.Fixed32Type)
					stored.Batch.ProtoReflect().SetUnknown(protowire.AppendFixed32(tag, random.Uint32()))
				}
			}
			data.Batches, expected = append(data.Batches, stored), append(expected, records...)
			data.NextOffset += random.Uint64N(2)
		}
		encoded, _ := proto.Marshal(&pb.ConsumeResponse{Message: &pb.ConsumeResponse_Data{Data: data}})
		r := &response{reuses: seed%3 > 0}
		if err := (responseCodec{}).Unmarshal(mem.BufferSlice{mem.SliceBuffer(encoded)}, r); err != nil {
			t.Fatal(err)
		}
		var found []Record
		for _, c := range r.chunks {
			if err := c.decode(nil); err != nil {
				t.Fatal(err)
			}
			found = append(found, c.records...)
		}
		if !reflect.DeepEqual(found, expected) || r.GetData().NextOffset != data.NextOffset {
			t.Fatalf("seed %d: the decoded records differ", seed)
		}
		for _, c := range r.chunks {
			c.free()
		}
	}
}

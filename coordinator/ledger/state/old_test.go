package state

import (
	"bytes"
	"compress/gzip"
	"encoding/binary"
	"io"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/vmihailenco/msgpack/v5"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	facts "github.com/millrace/millrace/internal/factsv1"
)

// oldRecords calls each for the records of a file in testdata. The last version with MessagePack facts
// recorded these files in its tests. A record is 'F' for a fact or 'S' for a snapshot of the state so
// far, a length as a varint, and the bytes.
func oldRecords(t testing.TB, path string, each func(kind byte, data []byte)) {
	zipped, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	r, err := gzip.NewReader(bytes.NewReader(zipped))
	if err != nil {
		t.Fatal(err)
	}
	rest, err := io.ReadAll(r)
	if err != nil {
		t.Fatal(err)
	}
	for len(rest) > 0 {
		size, n := binary.Uvarint(rest[1:])
		each(rest[0], rest[1+n:][:size])
		rest = rest[1+n:][size:]
	}
}

func oldLogs(t testing.TB) []string {
	paths, _ := filepath.Glob("testdata/*.gz")
	if len(paths) == 0 {
		t.Fatal("there are no logs in testdata")
	}
	return paths
}

// An older version's facts lead to the same state as its snapshots.
func TestOldLogsAreRead(t *testing.T) {
	for _, path := range oldLogs(t) {
		var s *State
		oldRecords(t, path, func(kind byte, data []byte) {
			if kind == 'S' {
				restored, err := Restore(data)
				if err != nil {
					t.Fatalf("%s: %v", path, err)
				}
				if s == nil {
					s = restored
				}
				if got, want := s.Snapshot(), restored.Snapshot(); !bytes.Equal(got, want) {
					t.Fatalf("%s: after %d facts, the state is\n%q, want\n%q", path, s.Facts, got, want)
				}
				return
			}
			f, err := Decode(data)
			if err == nil && s != nil {
				err = s.Apply(f)
			}
			if err != nil {
				t.Fatalf("%s: %v", path, err)
			}
		})
	}
}

// A field that is lost from both facts and snapshots would pass the test above.
func TestOldFieldsKeepTheirMeaning(t *testing.T) {
	type m = map[string]any
	file := plan.Marshal(&pb.Fragment{Path: "/a", Extent: 9})
	stage := m{"Name": "s", "Mergeable": true, "Requires": []string{"sql"}, "Payload": plan.Marshal(&pb.StagePlan{Name: "s", Requires: []string{"sql"}})}
	for _, c := range []struct {
		kind byte
		old  m
		want string
	}{
		{5, m{"Settings": m{
			"Priority": -1, "Weight": 0.5, "Delay": 2e9 + int64(1), "Deadline": 3, "FinishBy": 4, "BatchTimeout": 5, "MaxAttempts": 6, "RetryBudget": 7,
			"MaxBad": m{"Share": 0.25}, "MaxConcurrency": 8, "User": "u", "Groups": []string{"g"}, "KeepFor": 9, "Replaces": 10, "Writer": 11, "NoRace": true,
			"Labels":   []m{{"Key": "a", "Value": "b"}, {"Key": "empty"}},
			"Overflow": m{"Length": 12, "Sum": []byte("h"), "Submission": uint64(1 << 63), "StageBytes": 13},
		}}, `settings {priority: -1 weight: 0.5 delay {seconds: 2 nanos: 1} finish_by: 4 max_attempts: 6 no_race: true
			limits {deadline {nanos: 3} batch_timeout {nanos: 5} retry_budget: 7 max_concurrency: 8}
			max_bad {share: 0.25} user: "u" groups: "g" keep_for {nanos: 9} replaces: 10 writer: 11
			labels {key: "a" value: "b"} labels {key: "empty"}
			overflow {object_bytes: 12 sha256: "h" submission: 9223372036854775808 stage_bytes: 13}}`},
		{8, m{
			"Output": m{"Object": "o", "Length": 1, "Count": 2}, "Counters": m{"RecordsIn": 3, "Custom": []m{{"Name": "n", "Value": -4}}},
			"Plan": []any{nil, m{
				"Fragments": []m{{"Extent": 9, "Cuts": []int{5}, "Payload": file}}, "Stages": []m{stage}, "Original": []m{stage},
				"List": m{"Length": 6, "Sum": []byte("h"), "Files": 7, "Layout": []byte("l")}, "Payload": plan.Marshal(&pb.Plan{Notes: []string{"x"}}),
			}},
		}, `output {object: "o" object_bytes: 1 count: 2} counters {records_in: 3 custom {key: "n" value: -4}}
			plan {fragments {path: "/a" extent: 9 cuts: 5} stages {name: "s" requires: "sql"} original {name: "s" requires: "sql"}
			file_list {object_bytes: 6 sha256: "h" files: 7 layout: "l"} notes: "x"}`},
		{10, m{"Range": m{"Job": 1, "Stage": 2, "From": 3, "To": 4}, "Object": "o"}, `range {job: 1 stage: 2 from: 3 to: 4} object: "o"`},
		{14, m{"Before": 1}, `before: 1`},
		{17, m{"Cuts": []int{1, 2}}, `cuts: [1, 2]`},
		{12, m{"Phase": 5, "Time": m{"Idle": 1}, "Fault": m{
			"Class": 14, "Detail": plan.Marshal(&pb.Failure{Message: "d"}), "Inputs": []m{{"Fragment": file, "Index": 2, "To": 3}},
		}}, `phase: JOB_STATE_FAILED time {idle {nanos: 1}}
			fault {class: OUTCOME_CLASS_EXPIRED detail {message: "d"} inputs {source {path: "/a" extent: 9} fragment: 2 to: 3}}`},
	} {
		got := oldFact(t, c.kind, c.old)
		want := got.ProtoReflect().New().Interface()
		if err := prototext.Unmarshal([]byte(c.want), want); err != nil || !proto.Equal(got, want) {
			t.Errorf("got %v\nwant %v, %v", got, want, err)
		}
	}
}

func oldFact(t *testing.T, kind byte, fields map[string]any) Fact {
	t.Helper()
	stored, err := msgpack.Marshal(fields)
	if err != nil {
		t.Fatal(err)
	}
	f, err := Decode(append([]byte{kind}, stored...))
	if err != nil {
		t.Fatal(err)
	}
	return f
}

// Older workers can't read a CSV file from the middle of a record.
func TestOldUnindexedFragmentsStayWhole(t *testing.T) {
	type m = map[string]any
	file := plan.Marshal(&pb.Fragment{Extent: 9})
	for where, fragment := range map[string]m{
		"in the payload":     {"Unindexed": 9, "Payload": append(slices.Clip(file), 12<<3, 9)},
		"beside the payload": {"Unindexed": 9, "Payload": file},
	} {
		p := oldFact(t, 8, m{"Plan": m{"Fragments": []m{fragment}}}).(*facts.RangeDone).Plan
		if at := cut.New(p, &pb.StagePlan{}).Start(4); at != 9 {
			t.Errorf("Unindexed %s: got a batch start at %d, want 9", where, at)
		}
	}
}

// Older versions left out empty settings, such as those of a stream with --max-bad 0 and no stages.
func TestOldJobWithoutSettings(t *testing.T) {
	type m = map[string]any
	applied := New()
	if err := applied.Apply(oldFact(t, 5, m{"Key": "k"})); err != nil {
		t.Fatal(err)
	}
	stored, err := msgpack.Marshal(m{"Jobs": []m{{"ID": 1}}})
	if err != nil {
		t.Fatal(err)
	}
	restored, err := Restore(stored)
	if err != nil {
		t.Fatal(err)
	}
	if applied.Job(1).Settings == nil || restored.Job(1).Settings == nil {
		t.Error("a job's settings are nil")
	}
}

// A damaged fact is an error, and applying a decoded fact never panics.
func FuzzFact(f *testing.F) {
	oldRecords(f, oldLogs(f)[0], func(kind byte, data []byte) {
		if fact, err := Decode(data); kind == 'F' && err == nil {
			f.Add(data)
			f.Add(Encode(fact))
		}
	})
	f.Fuzz(func(t *testing.T, data []byte) {
		if fact, err := Decode(data); err == nil {
			s := New()
			if err := s.Apply(&facts.JobAdded{Settings: &facts.Settings{}}); err != nil {
				t.Fatal(err)
			}
			_ = s.Apply(fact)
		}
	})
}

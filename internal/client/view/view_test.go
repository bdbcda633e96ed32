package view

import (
	"errors"
	"flag"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
)

var update = flag.Bool("update", false, "rewrite the files in testdata")

func TestFormatJob_ShowsCustomCounters(t *testing.T) {
	text := FormatJob(&pb.Job{Stats: &pb.JobStats{Counters: &pb.Counters{Custom: map[string]int64{"missed": 3, "late": 2200}}}}, "", nil)
	if want := "counted   late 2,200, missed 3\n"; !strings.Contains(text, want) {
		t.Errorf("%q is not in %q", want, text)
	}
}

func TestTable_FitsTerminalWidth(t *testing.T) {
	now := time.Date(2026, 1, 31, 12, 0, 0, 0, time.UTC)
	jobs := JobTable([]*pb.Job{
		{Id: "k3x9a-12", Name: "the words of all books, \x1b[31mcounted", User: "anna", State: pb.JobState_JOB_STATE_RUNNING,
			Submitted: timestamppb.New(now.Add(-90 * time.Minute)), Stats: &pb.JobStats{
				BatchesDone: 1234, PositionsDone: 57, PositionsTotal: 100, Retries: 3, Elapsed: durationpb.New(65 * time.Second),
				Counters: &pb.Counters{RecordsIn: 123_456_789},
			}},
		{Id: "k3x9a-3", State: pb.JobState_JOB_STATE_PLANNING, Paused: true, Submitted: timestamppb.New(now.Add(-72 * time.Hour))},
	}, now)
	workers := WorkerTable([]*pb.Worker{
		{Name: "rack7-3", State: pb.WorkerState_WORKER_STATE_READY, SessionState: 1, GossipState: 1, Slots: 16, Running: 16, Waiting: 4,
			Done: 12_345, Failed: 2, Zone: "rack 7", Labels: map[string]string{"gpu": "yes", "disk": "ssd"},
			Version: "v0.2.0", Processors: []string{"sql", "function:rank", "function:embed", "function:embed@0123456789abcdef"}},
		{Name: "rack7-4", State: pb.WorkerState_WORKER_STATE_DISK_PRESSURE, SessionState: 3, GossipState: 2, Slots: 16,
			ExcludedJobs: 2, Reason: "its disk is full, so it gets only batches that no other worker can run"},
		{Name: "rack7-5", State: pb.WorkerState_WORKER_STATE_DEAD, Slots: 16, Reason: "its connection broke",
			Died: timestamppb.New(time.Date(2026, 1, 31, 11, 40, 5, 0, time.Local))},
	})
	var b strings.Builder
	for _, table := range []*Table{jobs, workers, WorkerTable(nil)} {
		for _, width := range []int{0, 120, 80, 40, 20} {
			b.WriteString("# " + formatUint(uint32(width)) + "\n")
			var text strings.Builder
			if err := table.Write(&text, width); err != nil {
				t.Fatal(err)
			}
			for line := range strings.Lines(text.String()) {
				if n := len([]rune(strings.TrimSuffix(line, "\n"))); width >= 40 && n > width {
					t.Errorf("%d characters in %d: %s", n, width, line)
				}
			}
			b.WriteString(text.String())
		}
	}
	checkGolden(t, "tables.txt", b.String())
}

// checkGolden compares a text with a file in testdata. With -update, it rewrites the file.
func checkGolden(t *testing.T, name, got string) {
	t.Helper()
	path := filepath.Join("testdata", name)
	if *update {
		if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil || got != string(want) {
		t.Errorf("%v; %s is\n%s\nand not\n%s", err, path, got, want)
	}
}

func TestWriteJSON_EncodesProtoMessages(t *testing.T) {
	place := &pb.Place{File: "<a>", To: 7}
	var b strings.Builder
	err := errors.Join(WriteJSON(&b, place), WriteJSONLine(&b, &pb.ListWorkersResponse{}), WriteJSONLine(&b, []JSONMessage{{place}}))
	const want = `{
  "file": "<a>",
  "from": "0",
  "to": "7"
}
{"workers":[],"wanted_slots":0,"wanted_workers":0,"pools":[],"cordons":[],"notes":[]}
[{"file":"<a>","from":"0","to":"7"}]
`
	if err != nil || b.String() != want {
		t.Errorf("%v: got\n%s", err, b.String())
	}
}

func TestFormatJob_AdvisesOnSlowBatchWithoutKnownReason(t *testing.T) {
	text := FormatJob(&pb.Job{Stats: &pb.JobStats{Slow: []*pb.RunningBatch{{Batch: 5}, {Batch: 6}}}}, "", nil)
	if strings.Count(text, "--timeout TIME") != 1 || !strings.Contains(text, "--retries 2") {
		t.Errorf("want the advice once, with both flags:\n%s", text)
	}
}

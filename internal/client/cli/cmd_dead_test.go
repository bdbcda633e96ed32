package cli

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	outputs "github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// fakeWorker is a worker that processes nothing, and reports the dead letters that a test gives it.
type fakeWorker struct {
	*testCluster
	stream grpc.BidiStreamingClient[workpb.SessionRequest, workpb.SessionResponse]
}

func (c *testCluster) attachFakeWorker() *fakeWorker {
	c.Helper()
	conn, err := grpc.NewClient(c.coordinator.startupInfo["listen"], grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		c.Fatal(err)
	}
	c.Cleanup(func() { conn.Close() })
	stream, err := workpb.NewWorkerServiceClient(conn).Session(c.Context())
	if err != nil {
		c.Fatal(err)
	}
	k := &fakeWorker{c, stream}
	k.send(&workpb.SessionRequest{
		Attach: &workpb.Attach{Worker: "fake", ProtocolVersion: protocol.Version, Session: 1, Slots: 1, Processors: []string{"command:*"}},
	})
	return k
}

func (w *fakeWorker) send(r *workpb.SessionRequest) {
	w.Helper()
	if err := w.stream.Send(r); err != nil {
		w.Fatal(err)
	}
}

// takeLease takes a lease, and returns a successful outcome for the caller to complete and send.
func (w *fakeWorker) takeLease() *workpb.Outcome {
	w.Helper()
	w.send(&workpb.SessionRequest{Credit: &workpb.Credit{Leases: 1}})
	for {
		response, err := w.stream.Recv()
		if err != nil {
			w.Fatal(err)
		}
		for _, l := range response.GetGrants() {
			return &workpb.Outcome{Fence: l.GetFence(), Kind: l.GetKind(), Range: l.GetRange(), Class: pb.OutcomeClass_OUTCOME_CLASS_DONE}
		}
	}
}

// finishJobWithDeadLetters plans a job of one batch, and finishes the batch with the given dead letters.
func (w *fakeWorker) finishJobWithDeadLetters(plan *workpb.Plan, letters ...*pb.DeadLetter) {
	w.Helper()
	o := w.takeLease()
	plan.Fragments = []*workpb.Fragment{{Path: "/a.csv", Unit: workpb.Unit_UNIT_BYTES, Extent: 100}}
	plan.Stages = []*workpb.StagePlan{{Name: "cat", Input: workpb.StageInput_STAGE_INPUT_SOURCE, Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_ONE}, Output: workpb.OutputKind_OUTPUT_KIND_BYTES}}
	o.Plan = plan
	w.send(&workpb.SessionRequest{Outcomes: []*workpb.Outcome{o}})
	o = w.takeLease()
	o.Class = pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS
	o.Counters = &pb.Counters{RecordsIn: 10, RecordsSkipped: int64(len(letters))}
	o.Failure = &pb.Failure{BadRecords: []*pb.BadRecord{{File: "/a.csv", Offset: 4, Record: "x,lots", Reason: "no number"}}}
	var frames []byte
	for _, letter := range letters {
		b, err := proto.Marshal(letter)
		if err != nil {
			w.Fatal(err)
		}
		frames = outputs.AppendFrame(frames, b)
	}
	frames = outputs.AppendFrame(frames)
	o.DeadLetters = &workpb.Output{Kind: workpb.OutputKind_OUTPUT_KIND_BYTES, Bytes: int64(len(frames)), Records: int64(len(letters)), BatchCount: 1, InlineData: frames}
	w.send(&workpb.SessionRequest{Outcomes: []*workpb.Outcome{o}})
}

func newDeadLetter(offset int64, record, message string) *pb.DeadLetter {
	l := &pb.DeadLetter{File: "/a.csv", Offset: offset, RecordSizeBytes: int64(len(record)), Failure: &pb.Failure{Message: message}}
	protocol.SetDeadLetterRecord(l, []byte(record))
	return l
}

// sampleDeadLetters returns three dead letters with two kinds of error.
func sampleDeadLetters() []*pb.DeadLetter {
	broken := newDeadLetter(30, "\"y\n\xff\",3\n", `exit status 3: jq: error (at <stdin>:1)`)
	broken.Attempts, broken.Failure.ExitStatus, broken.Failure.Detail = 4, 3, "jq: error (at <stdin>:1)\nCannot index number"
	return []*pb.DeadLetter{broken, newDeadLetter(4, "x,lots", `could not convert "lots"`), newDeadLetter(44, "x,many\n", `could not convert "many"`)}
}

func TestDeadLetters_ListShowExportAndDrop(t *testing.T) {
	c := newWorkspace(t, bookFiles).startCluster()
	id := c.submit("--command", "cat", "--max-bad", "9", "/a.csv")
	c.want(c.runClient("dead", "list", id), 0, "RECORDS  FIRST  FILE  AT  WHY\n")
	c.want(c.runClient("dead", "show", id), 1, "", "has no dead letters")
	c.attachFakeWorker().finishJobWithDeadLetters(&workpb.Plan{
		Format: pb.Format_FORMAT_CSV, Csv: &pb.Csv{Delimiter: proto.String(";"), Quote: proto.String(`"`), Escape: proto.String(`"`), Header: proto.Bool(true)},
		Columns: []*workpb.Column{{Name: "k;1"}, {Name: "v"}},
	}, sampleDeadLetters()...)
	c.want(c.runClient("get", "--watch", "-q", id), 0, "", "3 bad records were sent to the dead letters; for details, run: millrace dead list "+id)
	c.want(c.runClient("dead", "list", id), 0, `RECORDS  FIRST  FILE    AT  WHY
      2      2  /a.csv   4  could not convert "lots"
      1      1  /a.csv  30  exit status 3: jq: error (at <stdin>:1)
`, "similar errors share a row")
	c.want(c.runClient("dead", "show", id), 0, `file      /a.csv
at        30
error     exit status 3: jq: error (at <stdin>:1)
exit      3
failed    4 attempts
details
  | jq: error (at <stdin>:1)
  | Cannot index number
record    8 B
  | "y
  | �",3
`)
	if got := c.runClient("dead", "show", id, "3"); !strings.Contains(got.stdout, "x,many") {
		t.Errorf("the third is %+v", got)
	}
	c.want(c.runClient("dead", "show", id, "4"), 1, "", "there is no record 4", "3 records")
	c.want(c.runClient("dead", "show", id, "x"), 2, "", `"x" is not a record number`)
	c.wantSampleDeadLetters(c.runClient("dead", "list", "--json", id).stdout)

	const records = "\"k;1\";v\n\"y\n\xff\",3\nx,lots\nx,many\n"
	c.want(c.runClient("dead", "export", id), 0, records)
	c.want(c.runClient("dead", "export", id, "-o", "bad.csv"), 0, "")
	if got, err := os.ReadFile(filepath.Join(c.dir, "bad.csv")); err != nil || string(got) != records {
		t.Errorf("the file has %q, %v", got, err)
	}
	c.want(c.runClient("dead", "export", id, "-o", "no/bad.csv"), 1, "", "no/bad.csv")
	c.want(c.runClient("dead", "drop", id), 0, "dropped the dead letters of job "+id+"\n")
	if got := c.runClient("get", id).stdout; !strings.Contains(got, "sent to the dead letters; the dead letters have since been dropped") || strings.Contains(got, "dead list") {
		t.Errorf("after the drop, get prints %s", got)
	}
	c.want(c.runClient("replay", id, "letter", "1"), 1, "", "the dead letters of job "+id+" were dropped")
	c.want(c.runClient("dead", "export", id), 0, "")
	c.want(c.runClient("dead", "drop", "nonsense"), 1, "", "nonsense")
}

// submit --wait prints the result, saves the bad records, and exits with status 0.
func TestDeadLetters_AreSavedBySubmitWait(t *testing.T) {
	c := newWorkspace(t, bookFiles).startCluster()
	waited := make(chan commandResult, 1)
	go func() {
		waited <- c.runClient("submit", "--wait", "--command", "cat", "--max-bad", "50%", "--dead-letters", "bad.jsonl", "/a.csv")
	}()
	c.attachFakeWorker().finishJobWithDeadLetters(&workpb.Plan{ResultFormat: pb.Format_FORMAT_LINES}, sampleDeadLetters()...)
	c.want(<-waited, 0, "",
		"3 bad records were sent to the dead letters; see bad.jsonl", `/a.csv at offset 4: no number (record: "x,lots")`, "and 2 more", "done in")
	lines, err := os.ReadFile(filepath.Join(c.dir, "bad.jsonl"))
	if err != nil {
		t.Fatal(err)
	}
	c.wantSampleDeadLetters(string(lines))
	c.want(c.runClient("submit", "--command", "cat", "--dead-letters", "bad.jsonl", "/a.csv"), 2, "", "--wait")
}

func TestDeadLetters_AreReportedByResult(t *testing.T) {
	c := newWorkspace(t, bookFiles).startCluster()
	id := c.submit("--command", "cat", "--max-bad", "9", "/a.csv")
	waited := make(chan commandResult, 1)
	go func() { waited <- c.runClient("result", "-q", id) }()
	c.attachFakeWorker().finishJobWithDeadLetters(&workpb.Plan{ResultFormat: pb.Format_FORMAT_LINES}, sampleDeadLetters()...)
	const warning = "3 bad records were sent to the dead letters"
	c.want(<-waited, 0, "", warning)
	c.want(c.runClient("result", "-q", id), 0, "", warning)
}

// The export skips a truncated record, with a warning.
func TestDeadExport_SkipsTruncatedRecords(t *testing.T) {
	c := newWorkspace(t, bookFiles).startCluster()
	id := c.submit("--command", "cat", "--max-bad", "9", "/a.csv")
	long := newDeadLetter(4, "the start", "too long")
	long.RecordSizeBytes = 2_000_009
	c.attachFakeWorker().finishJobWithDeadLetters(&workpb.Plan{}, long, newDeadLetter(5, "whole", "bad"))
	c.runClient("get", "--watch", "-q", id)
	c.want(c.runClient("dead", "export", id), 1, "whole\n", "skipped record 1: it was truncated by 2.0 MB (/a.csv at offset 4)")
}

// An export has only records of the input, because the same job would apply its first steps twice to any other.
func TestDeadExport_RejectsRecordsOfLaterSteps(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	const scales = "--sql 'SELECT id, price*100 AS price FROM input' "
	const source = "id,price\n2,20\n"
	for steps, want := range map[string]string{
		scales + "--python f.py:f --retries 0 p.csv":                             "",
		"--python f.py:scale --python f.py:f --retries 0 p.csv":                  "",
		"--command 'sed s/0/00/' --python f.py:f --retries 0 p.csv":              "",
		"--follow --format csv " + scales + "--python f.py:f --retries 0 -":      "",
		"--follow --format csv --python f.py:f --retries 0 -":                    source,
		"--python f.py:f --retries 0 --python f.py:scale p.csv":                  source,
		scales + "--command 'sh -c \"! grep 2000\"' --retries 0 --batch 1 p.csv": source,
	} {
		t.Run(steps, func(t *testing.T) {
			const input = "id,price\n1,10\n2,20\n"
			w := newWorkspace(t, map[string]string{
				"p.csv": input,
				"f.py":  "def f(r):\n    assert r['id'] != 2\n    return r\ndef scale(r): return {**r, 'price': r['price'] * 100}\n",
			})
			w.run(input, w.splitArgs("run --name j --max-bad 1 "+steps)...)
			switch got := w.runLine("dead export j"); {
			case want != "":
				w.want(got, 0, want)
			case strings.Contains(steps, "--follow"):
				w.want(got, 1, "", "a later step's input", "dead list --json")
			default:
				w.want(got, 1, "", "a later step's input", "millrace retry")
			}
		})
	}
}

// A record makes a program fail. The test finds the record, exports it in the job's encoding, fixes it and runs it
// again.
func TestDeadExport_CanBeFixedAndRerun(t *testing.T) {
	longtest.Skip(t)
	skipWithoutSQL(t)
	c := newWorkspace(t, map[string]string{
		"a.csv": "Title\n(of two lines)\nk;v\n" + strings.Repeat("x;1\n", 500) + "\xe9;-1\n" + strings.Repeat("x;1\n", 500),
		"no.sh": "#!/bin/sh\nrecords=$(cat)\ncase $records in *-1*) echo 'it is negative' >&2; exit 3;; esac\necho \"$records\"\n",
	}).startCluster()
	c.startWorker("w1")
	job := func(file string, more ...string) []string {
		return append([]string{"submit", "--csv-delimiter", ";", "--csv-skip", "2", "--encoding", "latin-1", "--batch", "1/1", "--max-bad", "1%", "--command", c.scriptCommand("no.sh"), file}, more...)
	}
	id := c.submit(job("a.csv")[1:]...)
	c.want(c.runClient("get", "--watch", id), 0, "", "1 bad record was sent to the dead letters", "it is negative", "dead list "+id, "partly done in")
	if got := c.runClient("dead", "list", id).stdout; !strings.Contains(got, "a.csv  2025") || !strings.Contains(got, "it is negative") {
		t.Errorf("it lists %s", got)
	}
	c.want(c.runClient("dead", "export", id, "-o", "bad.csv"), 0, "")
	exported, err := os.ReadFile(filepath.Join(c.dir, "bad.csv"))
	if err != nil || string(exported) != "\n\nk;v\n\xe9;-1\n" {
		t.Fatalf("the file has %q, %v", exported, err)
	}
	if err := os.WriteFile(filepath.Join(c.dir, "bad.csv"), []byte("\n\nk;v\n\xe9;2\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	c.want(c.runClient(job("bad.csv", "--wait")...), 0, "k,v\né,2\n", "done in")
}

// wantSampleDeadLetters checks that the given JSON lines hold the dead letters of sampleDeadLetters. A record that is
// valid UTF-8 must appear as text.
func (w *workspace) wantSampleDeadLetters(lines string) {
	w.Helper()
	var got []*pb.DeadLetter
	for line := range strings.Lines(lines) {
		got = append(got, &pb.DeadLetter{})
		w.decodeProtoJSON(line, got[len(got)-1])
	}
	equal := func(a, b *pb.DeadLetter) bool { return proto.Equal(a, b) }
	if !slices.EqualFunc(got, sampleDeadLetters(), equal) || !strings.Contains(lines, `"record":"x,lots"`) {
		w.Errorf("got %s", lines)
	}
}

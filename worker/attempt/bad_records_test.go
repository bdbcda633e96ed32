package attempt

import (
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// readDeadLetters returns the dead letters of an outcome.
func (b *runnerFixture) readDeadLetters(o *workpb.Outcome) (list []*pb.DeadLetter) {
	b.Helper()
	frames := o.GetDeadLetters()
	r, err := jobdata.Open(b.Context(), b.Store, frames)
	if err != nil {
		b.Fatal(err)
	}
	defer r.Close()
	for {
		if n, _ := r.NextFrame(); n == 0 {
			break
		}
		frame, err := r.ReadRestOfFrame(nil)
		if err != nil {
			b.Fatal(err)
		}
		letter := &pb.DeadLetter{}
		if err := proto.Unmarshal(frame, letter); err != nil {
			b.Fatal(err)
		}
		list = append(list, letter)
	}
	if int64(len(list)) != frames.GetRecords() {
		b.Errorf("there are %d letters, and %d are told", len(list), frames.GetRecords())
	}
	return list
}

// useInputFile makes a job's batches read a file.
func (b *runnerFixture) useInputFile(c *workpb.JobContext, name, text string) func(*workpb.Lease) {
	b.Helper()
	path := filepath.Join(b.TempDir(), name)
	if strings.HasSuffix(name, ".gz") {
		var zipped bytes.Buffer
		w := gzip.NewWriter(&zipped)
		io.WriteString(w, text)
		w.Close()
		text = zipped.String()
	}
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		b.Fatal(err)
	}
	c.Spec.Source = &pb.Source{Files: []string{path}}
	fragments, err := source.List(b.Context(), c.Spec.Source, source.Options{})
	if err == nil {
		_, err = source.Sniff(b.Context(), c.Spec.Source, fragments, source.Options{})
	}
	if err != nil {
		b.Fatal(err)
	}
	return func(l *workpb.Lease) {
		l.Splits = []*workpb.Split{{To: fragments[0].GetExtent(), Source: fragments[0]}}
		l.Range.To = l.Range.From + fragments[0].GetExtent()
	}
}

func withKindAndFailure(k pb.LeaseKind, failure *pb.Failure) func(*workpb.Lease) {
	return func(l *workpb.Lease) { l.Kind, l.Failure, l.FailureCount, l.DeadLetterBudget = k, failure, 4, 9 }
}

// withRange narrows a lease to the positions [from, to).
func withRange(from, to int64) func(*workpb.Lease) {
	return func(l *workpb.Lease) {
		at := l.Range.From - l.Splits[0].From
		l.Range.From, l.Range.To = from, to
		l.Splits[0].From, l.Splits[0].To = from-at, to-at
	}
}

// A command fails on one line of many. The test halves the batch as the ledger would, until it finds that line,
// which is then dead-lettered.
func TestDeadLetter_BisectFindsFailingRecord(t *testing.T) {
	for _, name := range []string{"a.txt", "a.txt.gz"} {
		b, text := newRunnerFixture(t), ""
		for i := range 500 {
			text += fmt.Sprintf("line %d\n", i*i)
		}
		c := newJobContext(commandStep("sh", "-c", "if grep -q '^line 90000$'; then echo found >&2; exit 3; fi"))
		whole := b.useInputFile(c, name, text)
		o := b.runLease(c, whole)
		said, from, to := o.GetFailure(), o.GetRange().GetFrom(), o.GetRange().GetTo()
		for {
			o = b.runLease(c, whole, withRange(from, to), withKindAndFailure(pb.LeaseKind_LEASE_KIND_BISECT, said))
			b.requireDone(o)
			if len(o.GetSplitPoints()) == 0 {
				break
			}
			if half := b.runLease(c, whole, withRange(from, o.GetSplitPoints()[0])); half.GetClass() == pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE {
				said, to = half.GetFailure(), o.GetSplitPoints()[0]
			} else {
				from = o.GetSplitPoints()[0]
			}
		}
		offset := int64(strings.Index(text, "line 90000\n"))
		bad := o.GetFailure().GetBadRecords()
		if len(bad) != 1 || bad[0].GetOffset() != offset || bad[0].GetRecord() != "line 90000" ||
			!strings.HasSuffix(bad[0].GetReason(), "exited with status 3: found") || strings.Contains(o.GetFailure().GetMessage(), "input:") {
			t.Fatalf("%s: found %v", name, o.GetFailure())
		}
		o = b.runLease(c, whole, withRange(from, to), withKindAndFailure(pb.LeaseKind_LEASE_KIND_DEAD_LETTER, o.GetFailure()))
		letters := b.readDeadLetters(o)
		if o.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS || o.GetOutput() != nil || o.GetCounters().GetRecordsSkipped() != 1 ||
			o.GetCounters().GetRecordsIn() != 1 || !proto.Equal(o.GetFailure().GetBadRecords()[0], bad[0]) {
			t.Errorf("%s: the outcome is %v", name, o)
		}
		if len(letters) != 1 || string(letters[0].GetRecord()) != "line 90000" || letters[0].GetOffset() != offset || letters[0].GetRecordSizeBytes() != 10 ||
			letters[0].GetAttempts() != 4 || letters[0].GetFailure().GetExitStatus() != 3 {
			t.Errorf("%s: the dead letters are %v", name, letters)
		}
	}
}

// A failed batch without records can't be fixed by dead-lettering records.
func TestDeadLetter_FailedBatchWithoutRecordsIsFatal(t *testing.T) {
	b := newRunnerFixture(t)
	c := newJobContext(commandStep("false"))
	o := b.runLease(c, b.useInputFile(c, "a.txt", ""), withKindAndFailure(pb.LeaseKind_LEASE_KIND_DEAD_LETTER, &pb.Failure{Message: "it failed"}))
	if o.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_FATAL || !strings.HasPrefix(o.GetFailure().GetMessage(), "it failed") {
		t.Errorf("the outcome is %v", o)
	}
	b.expectNoLeftovers()
}

// If each input file has its own output file, a failed input file is dead-lettered as a whole.
func TestDeadLetter_CoversWholeFileIfOutputIsPerFile(t *testing.T) {
	b := newRunnerFixture(t)
	c := newJobContext(commandStep("false"))
	whole := b.useInputFile(c, "a.txt", "one\ntwo\n")
	c.Spec.Sink = &pb.Sink{Files: &pb.FileSink{Folder: t.TempDir(), Name: "{name}"}}
	said := &pb.Failure{Message: "it failed"}
	if o := b.runLease(c, whole, withKindAndFailure(pb.LeaseKind_LEASE_KIND_BISECT, said)); len(o.GetSplitPoints()) > 0 || o.GetFailure().GetBadRecords()[0].GetOffset() != 0 {
		t.Errorf("the file is to be cut: %v", o)
	}
	if l := b.readDeadLetters(b.runLease(c, whole, withKindAndFailure(pb.LeaseKind_LEASE_KIND_DEAD_LETTER, said))); len(l) != 1 || string(l[0].GetRecord()) != "one\ntwo\n" {
		t.Errorf("the dead letters are %v", l)
	}
}

// Records that steps skip become dead letters, and are truncated only if they are too long. A large set of dead
// letters goes into an object. A failed attempt leaves no dead letters.
func TestDeadLetter_StoresSkippedRecords(t *testing.T) {
	b := newRunnerFixture(t)
	sizes := []int{3, 300, maxDeadLetterRecordBytes + 5}
	var failure error
	b.stepsByFunction["skips"] = stepFunc(func(_ context.Context, a *processor.Attempt, _ processor.Input, _ processor.Output) error {
		for i, size := range sizes {
			if err := a.SkipBadRecord(&processor.BadRecord{File: "f", Offset: int64(i), Record: bytes.Repeat([]byte{0xff}, size), Reason: "odd"}); err != nil {
				return err
			}
		}
		return failure
	})
	allowed := func(l *workpb.Lease) { l.DeadLetterBudget = 3 }
	o := b.runLease(newJobContext(functionStep("skips")), allowed)
	var got []int
	for _, l := range b.readDeadLetters(o) {
		got = append(got, len(protocol.DeadLetterRecord(l)), int(l.GetRecordSizeBytes()))
		if l.GetFile() != "f" || l.GetFailure().GetMessage() != "odd" || l.GetAttempts() != 0 {
			t.Errorf("a letter says %v", l.GetFailure())
		}
	}
	if want := []int{3, 3, 300, 300, maxDeadLetterRecordBytes, maxDeadLetterRecordBytes + 5}; !slices.Equal(got, want) {
		t.Errorf("the letters have %v bytes, want %v", got, want)
	}
	name := jobdata.OutputName(jobdata.DeadLetterRange(o.GetRange()), o.GetFence())
	if object := o.GetDeadLetters().GetObject(); object != name || !strings.HasPrefix(object, "jobs/1/stage-1000/") {
		t.Errorf("they lie in %q", object)
	}
	if err := b.Store.Delete(t.Context(), name); err != nil {
		t.Fatal(err)
	}

	if o := b.runLease(newJobContext(functionStep("skips"))); o.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_FATAL || o.GetDeadLetters() != nil {
		t.Errorf("where none may be left out: %v", o)
	}
	failure = errors.New("broken wheel")
	if o := b.runLease(newJobContext(functionStep("skips")), allowed); o.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE || o.GetDeadLetters() != nil {
		t.Errorf("where the step fails: %v", o)
	}
	b.expectNoLeftovers()

	sizes, failure = []int{3}, nil
	if o := b.runLease(newJobContext(functionStep("skips")), allowed); o.GetDeadLetters().GetObject() != "" || len(b.readDeadLetters(o)) != 1 {
		t.Errorf("a small one is not in the outcome: %v", o.GetDeadLetters())
	}
}

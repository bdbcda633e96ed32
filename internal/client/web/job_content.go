package web

import (
	"context"
	"fmt"
	"io"
	"slices"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/client/web/page"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/redact"
)

// These constants limit the data that is kept in memory for one job's page.
const (
	maxTailBytes   = 128 << 10
	maxDeadLetters = 20
	maxRecordBytes = 4 << 10
)

// redactLocalSecrets masks secrets from this process's environment in a coordinator's response. The user's shell may
// have expanded such a secret into a job's command, and the coordinator doesn't know that it is secret.
func redactLocalSecrets[M proto.Message](m M) M {
	if len(redact.ProcessEnvSecrets()) == 0 {
		return m
	}
	return redact.Message(redact.ProcessEnvSecrets(), m)
}

// outputTail is the end of a job's program output.
type outputTail struct {
	entries     []*pb.LogEntry
	sizeBytes   int
	isTruncated bool // older entries were dropped
}

func (t *outputTail) add(entry *pb.LogEntry) {
	t.entries = append(t.entries, entry)
	t.sizeBytes += proto.Size(entry)
	for t.sizeBytes > maxTailBytes && len(t.entries) > 1 {
		t.sizeBytes -= proto.Size(t.entries[0])
		t.entries = t.entries[1:]
		t.isTruncated = true
	}
}

// newSystemLogEntry returns a log entry with a message from Millrace itself, to show among the program output.
func newSystemLogEntry(format string, args ...any) *pb.LogEntry {
	return &pb.LogEntry{Time: timestamppb.Now(), Worker: "millrace", Text: fmt.Sprintf(format+"\n", args...)}
}

func writeLogEntries(to io.Writer, entries []*pb.LogEntry) error {
	for _, entry := range entries {
		if err := view.WriteLogEntry(to, entry); err != nil {
			return err
		}
	}
	return nil
}

// deadLetterPreview holds a job's first bad records.
type deadLetterPreview struct {
	records       []*pb.DeadLetter
	expectedCount int64 // how many dead letters the last read expected to find
}

// refresh reads the job's dead letters again if there are new ones to show. If the read fails, it keeps the old
// dead letters. The page then still shows the number of bad records, and their errors.
func (p *deadLetterPreview) refresh(ctx context.Context, client *api.Client, job *pb.Job) {
	next := deadLetterPreview{expectedCount: min(job.GetStats().GetCounters().GetRecordsSkipped(), maxDeadLetters)}
	if job.GetDeadLettersDropped() {
		*p = next
	}
	if next.expectedCount == p.expectedCount {
		return
	}

	for letter, err := range client.DeadLetters(ctx, job.GetId()) {
		if err != nil && api.CodeOf(err) == api.Forbidden {
			break // remember the count, so that a forbidden read isn't repeated
		} else if err != nil {
			return
		}

		letter = redactLocalSecrets(letter)
		if text := letter.GetRecord(); text != "" {
			protocol.SetDeadLetterRecord(letter, []byte(protocol.Truncate(text, maxRecordBytes)))
		} else if binary := letter.GetBinaryRecord(); len(binary) > maxRecordBytes {
			protocol.SetDeadLetterRecord(letter, slices.Clone(binary[:maxRecordBytes]))
		}
		next.records = append(next.records, letter)
		if len(next.records) == maxDeadLetters {
			break
		}
	}
	*p = next
}

// resultDestinationNote says where the workers write a job's result. It returns nil if a client reads the result.
func resultDestinationNote(detail *pb.JobDetail) *page.Result {
	switch sink := detail.GetSpec().GetSink(); {
	case sink.GetFiles() != nil:
		return &page.Result{Note: "The result goes to the folder " + sink.GetFiles().GetFolder() + "."}
	case !jobspec.ResultGoesToClient(sink):
		return &page.Result{Note: "The result goes to " + jobspec.OutputDisplayName(sink) + "."}
	}
	return nil
}

func redactAndTruncate(secrets redact.Secrets, texts []string) (shown []string) {
	for _, text := range texts {
		text, _ = secrets.RedactAndTruncate(text, maxRecordBytes)
		shown = append(shown, text)
	}
	return shown
}

func previewToResult(preview *output.Preview, secrets redact.Secrets) *page.Result {
	rows := preview.Rows()
	result := &page.Result{Columns: redactAndTruncate(secrets, rows.Columns), HasMoreRows: rows.More}
	for _, row := range rows.Values {
		result.Rows = append(result.Rows, redactAndTruncate(secrets, row))
	}

	switch {
	case rows.Binary:
		result.Note = "The result is not text."
	case len(rows.Values) == 0:
		result.Note = "The result is empty."
	}
	return result
}

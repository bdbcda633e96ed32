package agent

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/store"
	"github.com/millrace/millrace/store/output"
	"github.com/millrace/millrace/worker/attempt"
	"github.com/millrace/millrace/worker/exchange"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/reader"
	"github.com/millrace/millrace/worker/temp"
)

// Replay runs one batch alone, as a worker would that is made with config, and has take
// look at its outcome and its output before that is gone. Nothing is written where others
// look for it: config.Store is only read, and what would become a file of a sink is output.
// With a letter the batch is the record that it holds.
func Replay(ctx context.Context, config Config, batch *pb.GetBatchResponse, letter *pb.DeadLetter, take func(*pb.Outcome, []processor.Part) error) error {
	config = config.withDefaults()
	if err := config.Check(); err != nil {
		return err
	}
	folder, err := temp.Open(config.TempDir)
	if err != nil {
		return err
	}
	own, err := store.OpenScratch(filepath.Join(folder.Path(), "store"))
	if err != nil {
		return errors.Join(err, folder.Close())
	}
	a := &Agent{config: config, log: config.Logger, temp: folder, store: &borrowed{store.NewSpill(config.MemoryBytes/8, own), config.Store}}
	a.equip()
	a.runner.Verify = a.verify // a worker's plan is about to run on the client's machine
	err = a.replay(ctx, proto.CloneOf(batch), letter, take)
	return errors.Join(err, a.runner.Close(), a.engine.Close(), a.store.Close(), folder.Close())
}

func (a *Agent) replay(ctx context.Context, batch *pb.GetBatchResponse, letter *pb.DeadLetter, take func(*pb.Outcome, []processor.Part) error) error {
	job, lease := batch.GetContext(), batch.GetLease()
	if letter != nil {
		if err := a.readLetter(ctx, job, lease, letter); err != nil {
			return err
		}
	}
	if job.GetStage().GetOutput() == pb.OutputKind_OUTPUT_KIND_FILES {
		job.Stage.Output = pb.OutputKind_OUTPUT_KIND_BYTES
	}
	limited, stop := timed(ctx, lease)
	defer stop()
	outcome := a.runner.Run(limited, lease, job, &attempt.Live{})
	var parts []processor.Part
	if outcome.GetOutput() != nil {
		parts = exchange.Parts(a.store, []*pb.Output{outcome.GetOutput()})
	}
	return take(outcome, parts)
}

// borrowed is a store of one's own in front of another one, which is only read.
type borrowed struct {
	store.Store
	from store.Store
}

// Read returns a part of an object, wherever it is.
func (b *borrowed) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	object, err := b.Store.Read(ctx, name, offset, length)
	if errors.Is(err, store.ErrMissing) {
		return b.from.Read(ctx, name, offset, length)
	}
	return object, err
}

// readLetter has a lease read the record that a letter holds: from its file where that is
// here, as it was, and else from the letter.
func (a *Agent) readLetter(ctx context.Context, job *pb.JobContext, lease *pb.Lease, letter *pb.DeadLetter) error {
	lease.Batch, lease.Attempt, lease.MaySkip = letter.GetBatch(), max(letter.GetAttempt(), 1), 0
	i := slices.IndexFunc(lease.GetSplits(), func(s *pb.Split) bool { return s.GetSource().GetPath() == letter.GetFile() })
	if i < 0 {
		return fmt.Errorf("the record comes from %s, which its batch did not read", letter.GetFile())
	}
	source := lease.GetSplits()[i].GetSource()
	if alone := letter.GetAttempts() > 0; alone && (source.GetUnit() == pb.Unit_UNIT_RECORDS || isUploaded(job, source) || isHere(source)) {
		return nil
	}
	switch as := job.GetPlan().GetFormat(); {
	case int64(len(letter.GetRecord())) < letter.GetRecordBytes():
		return fmt.Errorf("only the first %d of the record's %d bytes were kept, and %s is missing here or has changed", len(letter.GetRecord()), letter.GetRecordBytes(), letter.GetFile())
	case as == pb.Format_FORMAT_PARQUET || as == pb.Format_FORMAT_ARROW:
		return fmt.Errorf("replaying a row of %s needs its file, but %s is missing here or has changed", api.ShortName(as), letter.GetFile())
	}
	dialect, err := format.DialectOf(processor.Input{Format: job.GetPlan().GetFormat(), Csv: job.GetPlan().GetCsv()})
	if err != nil {
		return err
	}
	return a.bring(ctx, job, lease, source, fileOf(job.GetPlan(), dialect, source, letter))
}

// isHere says whether a file is on this machine as it was when it was planned.
func isHere(f *pb.Fragment) bool {
	info, err := os.Stat(f.GetPath())
	return err == nil && info.Size() == f.GetSizeBytes() && info.ModTime().UnixNano() == f.GetModifiedUnixNanos()
}

func isUploaded(job *pb.JobContext, f *pb.Fragment) bool {
	return slices.ContainsFunc(job.GetUploads(), func(u *pb.Upload) bool { return !u.GetProgram() && u.GetPath() == f.GetPath() })
}

// fileOf is a file with the record of a letter alone. One at the start of a file that names
// its columns has them already.
func fileOf(plan *pb.Plan, dialect *reader.Dialect, f *pb.Fragment, letter *pb.DeadLetter) []byte {
	var head []byte
	if plan.GetFormat() == pb.Format_FORMAT_CSV && plan.GetCsv().GetHeader() && letter.GetOffset() != 0 {
		names := format.NamesOf(plan.GetColumns())
		if n := int(f.GetHeader()); n > 0 && n <= len(plan.GetHeaders()) {
			names = plan.GetHeaders()[n-1].GetNames()
		}
		head = dialect.AppendRecord(nil, names)
	}
	return slices.Concat(head, bytes.TrimSuffix(letter.GetRecord(), []byte("\n")), []byte{dialect.Newline()})
}

// bring has a lease read a text in place of its file, by the file's own name: as one that
// the job's client has uploaded.
func (a *Agent) bring(ctx context.Context, job *pb.JobContext, lease *pb.Lease, f *pb.Fragment, text []byte) error {
	size := int64(len(text))
	job.Uploads = append(job.GetUploads(), &pb.Upload{ // of two of a name the last one counts
		Path: f.GetPath(), Name: f.GetName(), SizeBytes: size, ModifiedUnixNanos: f.GetModifiedUnixNanos(),
	})
	f.SizeBytes, f.Extent, f.Records, f.Compression, f.Whole = size, size, -1, pb.Compression_COMPRESSION_NONE, false
	lease.Splits = []*pb.Split{{To: size, Source: f}}
	if csv := job.GetPlan().GetCsv(); csv != nil {
		csv.Skip = nil
	}
	job.GetSpec().GetSource().Encoding = "" // it was read before
	return a.store.Create(ctx, output.UploadName(job.GetJob(), len(job.GetUploads())-1), bytes.NewReader(text))
}

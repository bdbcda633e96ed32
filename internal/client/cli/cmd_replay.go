package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/temp"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	far "github.com/millrace/millrace/internal/storage/store/remote"
	"github.com/millrace/millrace/worker/agent"
)

const replayLong = `Run one batch of a job on this machine, with the input, code and environment
that a worker would use. The result goes to standard output, and the exit status
is 1 if the batch fails. The job and its output are not changed.

BATCH is one of:
  (nothing)      the batch that failed the job, or that is failing now
  FILE:FROM-TO   part of a file, as error messages show it; use FILE for a whole
                 file, or FROM-TO if the job has only one input file
  letter N       a bad record, by its number in millrace dead list

To replay a batch, its input files must be on this machine and unchanged. A bad
record or intermediate data can instead be downloaded from the coordinator's
store. The job's program runs with your permissions and without a
sandbox, so you must pass --trust to replay another person's job.`

// batchChoice selects the batch to replay.
type batchChoice struct {
	request *workpb.GetBatchRequest
	letter  int // the number of the dead letter to replay; 0 to replay a whole batch
}

func (a *app) replayCommand() *cobra.Command {
	var format string
	var trust bool
	cmd := &cobra.Command{
		Use: "replay ID [BATCH]", Short: "Run one batch of a job on this machine, to debug it", Long: replayLong,
		Example: `  # Run the batch that failed the job
  millrace replay k3x9a-7

  # Run part of a file, or one bad record
  millrace replay k3x9a-7 /data/a.csv:1048576-2097152
  millrace replay k3x9a-7 letter 12`,
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 || len(args) > 3 {
				return exactlyOne(whichJob)(cmd, args)
			}
			return nil
		},
	}
	addFormatFlag(cmd, &format)
	cmd.Flags().BoolVar(&trust, "trust", false, "run another person's job here, with your permissions")
	return a.onJob(cmd, func(ctx context.Context, conn *connection, args []string) error {
		which, err := parseBatch(args)
		if err != nil {
			return err
		}
		job, err := conn.Get(ctx, args[0])
		if err != nil {
			return conn.callError(ctx, err)
		}
		if !trust && conn.isForeign(job) {
			return failed(fmt.Errorf("job %s belongs to %s, and would run here with access to your files and keys: add --trust if you trust this person", args[0], view.Plain(job.GetUser())))
		}
		if isRun(conn.journal) {
			if err := os.Chdir(conn.journal.GetWorkDir()); err != nil {
				return failed(fmt.Errorf("job %s needs its working directory: %w", args[0], err))
			}
		}
		out := newOutput(a.stdout, conn, nil)
		out.Format = format
		out.Guard(job)
		return a.replay(ctx, conn, which, out)
	})
}

// placePattern matches a range of an input file as error messages print it: FILE:FROM-TO or FROM-TO.
var placePattern = regexp.MustCompile(`^(?s:(.*):)?([0-9]{1,18})-([0-9]{1,18})$`)

// parseBatch parses the arguments of `millrace replay`: a job ID, optionally followed by FILE,
// FILE:FROM-TO, FROM-TO or "letter N".
func parseBatch(args []string) (batchChoice, error) {
	which := batchChoice{request: &workpb.GetBatchRequest{Id: args[0]}}
	rest := args[1:]
	switch {
	case len(rest) == 0:
	case len(rest) == 2 && rest[0] == "letter":
		var err error
		which.letter, err = letterNumber(rest[1])
		return which, err
	case len(rest) > 1:
		return which, usage("%q is not a batch: use FILE:FROM-TO or letter N", strings.Join(rest, " "))
	default:
		place := &pb.Place{File: rest[0]}
		if parts := placePattern.FindStringSubmatch(rest[0]); parts != nil {
			place.File = parts[1]
			place.From, _ = strconv.ParseInt(parts[2], 10, 64) // can't fail: placePattern allows at most 18 digits
			place.To, _ = strconv.ParseInt(parts[3], 10, 64)
			if place.From >= place.To {
				return which, usage("the range from %d to %d is empty", place.From, place.To)
			}
		}
		which.request.Place = place
	}
	return which, nil
}

// replay fetches the chosen batch from the coordinator, runs it in this process, and writes its
// output.
func (a *app) replay(ctx context.Context, conn *connection, which batchChoice, out *output.Writer) error {
	var letter *pb.DeadLetter
	if which.letter > 0 {
		var err error
		if letter, err = conn.letter(ctx, which.request.GetId(), which.letter); err != nil {
			return err
		}
		if !view.IsTruncated(letter) {
			layout, err := a.layoutOf(ctx, conn, which.request.GetId())
			if err != nil {
				return err
			}
			record := layout.record(protocol.LetterRecord(letter))
			protocol.SetLetterRecord(letter, record)
			letter.RecordBytes = int64(len(record))
		}
		which.request.Range = letter.GetRange()
	}
	batch, err := rpc.Batch(ctx, conn, which.request)
	if err != nil {
		return conn.callError(ctx, err)
	}
	environment := agent.ClusterEnvironment
	if r := conn.journal; r != nil && r.Header.GetServer() == "" && len(r.Header.GetResources().GetHosts()) == 0 {
		environment = runner.LocalEnvironment(r.Header.GetExplicitTimeZone())
	}
	err = temp.With(func(folder string) error {
		inputs := far.New(folder, far.LinkOver(conn.Conn(), conn.server))
		return agent.Replay(ctx, agent.Config{
			Name: "replay", Slots: max(int(batch.GetLease().GetSlots()), 1), MemoryBytes: embedded.DefaultMemory(), TempDir: folder,
			AllowCommands: command.Allowed{command.Any}, Functions: a.functions, Store: inputs, Logger: a.logger(a.stderr),
			Environment: environment,
		}, batch, letter, func(o *workpb.Outcome, parts []processor.Part) error { return a.printReplayed(ctx, o, parts, out) })
	})
	if err == nil || errors.As(err, new(*exitError)) {
		return err
	}
	return failed(fmt.Errorf("the batch can't be replayed: %w", err))
}

// printReplayed prints a batch's output, or its failure.
func (a *app) printReplayed(ctx context.Context, o *workpb.Outcome, parts []processor.Part, out *output.Writer) error {
	if status, ok := isInterrupted(ctx); ok {
		return &exitError{status, context.Cause(ctx)}
	}
	done := o.GetClass() == pb.OutcomeClass_OUTCOME_CLASS_DONE
	if !done && o.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS {
		view.WriteFailure(a.stderr, "the batch", o.GetFailure(), jobflags.WithFlagNames)
		return &exitError{status: statusFailed}
	}
	if err := writeParts(ctx, parts, out); err != nil {
		return err
	}
	if !done {
		bad := o.GetCounters().GetRecordsSkipped()
		fmt.Fprintf(a.stderr, "millrace: %s skipped\n", view.Count(bad, "bad record was", "bad records were"))
		view.WriteBadRecords(a.stderr, o.GetFailure().GetBadRecords())
		return &exitError{status: statusFailed}
	}
	return nil
}

// writeParts writes a batch's output. It copies raw bytes unchanged, and converts records to the
// writer's format, such as CSV or a table.
func writeParts(ctx context.Context, parts []processor.Part, out *output.Writer) error {
	records := out.Records()
	for _, part := range parts {
		var err error
		if part.Records != nil {
			err = records.Write(part.Records(ctx))
		} else {
			err = copyPart(ctx, part, out)
		}
		if err != nil {
			return err
		}
	}
	return records.Close()
}

func copyPart(ctx context.Context, part processor.Part, to io.Writer) error {
	from, err := part.Open(ctx)
	if err != nil {
		return err
	}
	defer from.Close()
	_, err = io.Copy(to, from)
	return err
}

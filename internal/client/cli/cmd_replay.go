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
	"github.com/millrace/millrace/internal/engine/access/temp"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/remote"
	"github.com/millrace/millrace/worker/agent"
)

const replayLongHelp = `Run one batch of a job on this machine, with the input, code and environment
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

// replayTarget selects the batch to replay.
type replayTarget struct {
	request          *workpb.GetBatchRequest
	deadLetterNumber int // the number of the dead letter to replay; 0 to replay a whole batch
}

func (a *app) replayCommand() *cobra.Command {
	var format string
	var trust bool
	cmd := &cobra.Command{
		Use: "replay ID [BATCH]", Short: "Run one batch of a job on this machine, to debug it", Long: replayLongHelp,
		Example: `  # Run the batch that failed the job
  millrace replay k3x9a-7

  # Run part of a file, or one bad record
  millrace replay k3x9a-7 /data/a.csv:1048576-2097152
  millrace replay k3x9a-7 letter 12`,
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 || len(args) > 3 {
				return requireOneArg(missingJobMessage)(cmd, args)
			}
			return nil
		},
	}

	addOutputFormatFlag(cmd, &format)
	cmd.Flags().BoolVar(&trust, "trust", false, "run another person's job here, with your permissions")

	return a.asSingleJobCommand(cmd, func(ctx context.Context, conn *connection, args []string) error {
		target, err := parseReplayTarget(args)
		if err != nil {
			return err
		}
		job, err := conn.Get(ctx, args[0])
		if err != nil {
			return conn.wrapRPCError(ctx, err)
		}

		if !trust && conn.isOtherUsersJob(job) {
			return failureError(fmt.Errorf(
				"job %s belongs to %s, and would run here with access to your files and keys: add --trust if you trust this person",
				args[0], view.Sanitize(job.GetUser())))
		}
		if isLocalRun(conn.jobJournal) {
			if err := os.Chdir(conn.jobJournal.GetWorkDir()); err != nil {
				return failureError(fmt.Errorf("job %s needs its working directory: %w", args[0], err))
			}
		}

		out := newResultWriter(a.stdout, conn, nil)
		out.Format = format
		out.SanitizeIfUntrusted(job)
		return a.replayBatch(ctx, conn, target, out)
	})
}

// fileRangePattern matches a range of an input file as error messages print it: FILE:FROM-TO or FROM-TO.
var fileRangePattern = regexp.MustCompile(`^(?s:(.*):)?([0-9]{1,18})-([0-9]{1,18})$`)

// parseReplayTarget parses the arguments of `millrace replay`: a job ID, optionally followed by FILE,
// FILE:FROM-TO, FROM-TO or "letter N".
func parseReplayTarget(args []string) (replayTarget, error) {
	target := replayTarget{request: &workpb.GetBatchRequest{Id: args[0]}}
	rest := args[1:]
	switch {
	case len(rest) == 0: // the coordinator selects the batch that failed
	case len(rest) == 2 && rest[0] == "letter":
		var err error
		target.deadLetterNumber, err = parseDeadLetterNumber(rest[1])
		return target, err
	case len(rest) > 1:
		return target, usageErrorf("%q is not a batch: use FILE:FROM-TO or letter N", strings.Join(rest, " "))
	default:
		place := &pb.Place{File: rest[0]}
		if parts := fileRangePattern.FindStringSubmatch(rest[0]); parts != nil {
			place.File = parts[1]
			place.From, _ = strconv.ParseInt(parts[2], 10, 64) // can't fail: fileRangePattern allows at most 18 digits
			place.To, _ = strconv.ParseInt(parts[3], 10, 64)
			if place.From >= place.To {
				return target, usageErrorf("the range from %d to %d is empty", place.From, place.To)
			}
		}
		target.request.Place = place
	}
	return target, nil
}

// replayBatch fetches the chosen batch from the coordinator, runs it in this process, and writes its
// output.
func (a *app) replayBatch(ctx context.Context, conn *connection, target replayTarget, out *output.Writer) error {
	var letter *pb.DeadLetter
	if target.deadLetterNumber > 0 {
		var err error
		if letter, err = conn.fetchDeadLetter(ctx, target.request.GetId(), target.deadLetterNumber); err != nil {
			return err
		}
		if !view.IsRecordTruncated(letter) {
			// The step will parse the record again, so convert it back to the format of the input.
			inputFormat, err := a.fetchInputFileFormat(ctx, conn, target.request.GetId())
			if err != nil {
				return err
			}
			record := inputFormat.formatRecord(protocol.DeadLetterRecord(letter))
			protocol.SetDeadLetterRecord(letter, record)
			letter.RecordSizeBytes = int64(len(record))
		}
		target.request.Range = letter.GetRange()
	}

	batch, err := rpc.GetBatch(ctx, conn, target.request)
	if err != nil {
		return conn.wrapRPCError(ctx, err)
	}

	// Give the job's programs the environment that they had originally.
	environment := agent.ClusterEnvironment
	if run := conn.jobJournal; isLocalRun(run) && len(run.Header.GetResources().GetHosts()) == 0 {
		environment = runner.LocalEnvironment(run.Header.GetExplicitTimeZone())
	}

	printOutcome := func(o *workpb.Outcome, parts []processor.Part) error { return a.printReplayOutcome(ctx, o, parts, out) }
	err = temp.WithFolder(func(folder string) error {
		inputs := remote.NewClient(folder, remote.WrapClientConn(conn.Conn(), conn.server))
		return agent.Replay(ctx, agent.Config{
			Name:          "replay",
			Slots:         max(int(batch.GetLease().GetSlots()), 1),
			MemoryBytes:   embedded.DefaultLocalMemoryLimit(),
			TempDir:       folder,
			AllowCommands: command.Allowlist{command.AnyProgram},
			Functions:     a.functions,
			Store:         inputs,
			Logger:        a.newLogger(a.stderr),
			Environment:   environment,
		}, batch, letter, printOutcome)
	})
	if err == nil || errors.As(err, new(*exitError)) {
		return err
	}
	return failureError(fmt.Errorf("the batch can't be replayed: %w", err))
}

// printReplayOutcome prints a batch's output, or its failure.
func (a *app) printReplayOutcome(ctx context.Context, o *workpb.Outcome, parts []processor.Part, out *output.Writer) error {
	if status, ok := signalExitStatus(ctx); ok {
		return &exitError{status, context.Cause(ctx)}
	}

	done := o.GetClass() == pb.OutcomeClass_OUTCOME_CLASS_DONE
	if !done && o.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS {
		view.WriteFailure(a.stderr, "the batch", o.GetFailure(), jobflags.WithFlagNames)
		return &exitError{status: exitFailure}
	}

	if err := writeOutputParts(ctx, parts, out); err != nil {
		return err
	}
	if !done {
		bad := o.GetCounters().GetRecordsSkipped()
		fmt.Fprintf(a.stderr, "millrace: %s skipped\n", view.FormatCount(bad, "bad record was", "bad records were"))
		view.WriteBadRecords(a.stderr, o.GetFailure().GetBadRecords())
		return &exitError{status: exitFailure}
	}
	return nil
}

// writeOutputParts writes a batch's output. It copies raw bytes unchanged, and converts records to the
// writer's format, such as CSV or a table.
func writeOutputParts(ctx context.Context, parts []processor.Part, out *output.Writer) error {
	records := out.NewRecordWriter()
	for _, part := range parts {
		var err error
		if part.Records != nil {
			err = records.Write(part.Records(ctx))
		} else {
			err = copyOutputPart(ctx, part, out)
		}
		if err != nil {
			return err
		}
	}
	return records.Close()
}

func copyOutputPart(ctx context.Context, part processor.Part, to io.Writer) error {
	from, err := part.OpenText(ctx)
	if err != nil {
		return err
	}
	defer from.Close()
	_, err = io.Copy(to, from)
	return err
}

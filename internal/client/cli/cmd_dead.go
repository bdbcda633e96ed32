package cli

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/shellword"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	sources "github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file implements `millrace dead`. A dead letter is a record that a job could not read or process, saved together
// with its error. Commands refer to a dead letter by its number, which is its position in the job's list, counted from
// 1.
//
// Most of the file serves `dead export`, which writes the records back in the format of the job's input, so that the
// user can correct them and run the same job on the exported file.

const deadLettersLongHelp = `Inspect dead letters: the bad records that a job skipped because it couldn't
read or process them. A job skips up to --max-bad records and finishes the
rest. Dead letters are kept as long as the job.`

func (a *app) deadLettersCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "dead", Short: "Inspect the dead letters (bad records) of a job", Long: deadLettersLongHelp, Args: rejectUnknownSubcommand,
		Example: `  # List the errors, then show one record in full
  millrace dead list k3x9a-7
  millrace dead show k3x9a-7 12

  # Fix the program, then retry the records
  millrace retry k3x9a-7

  # Or export the input's bad records, fix them, and run them as a new job
  millrace dead export k3x9a-7 -o bad.csv
  millrace run job.yaml bad.csv`,
		RunE: func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	cmd.AddCommand(a.deadListCommand(), a.deadShowCommand(), a.deadExportCommand(), a.deadDropCommand())
	return cmd
}

// forEachDeadLetter calls visit with each dead letter of a job and its number. It stops at the first error.
func (conn *connection) forEachDeadLetter(ctx context.Context, id string, visit func(int, *pb.DeadLetter) error) error {
	n := 0
	for letter, err := range conn.DeadLetters(ctx, id) {
		if err != nil {
			return conn.wrapRPCError(ctx, err)
		}
		n++
		if err := visit(n, letter); err != nil {
			return err
		}
	}
	return nil
}

func (a *app) deadListCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "list ID", Short: "List the errors, most frequent first", Aliases: []string{"ls"},
		Long: `List the errors of a job's bad records, most frequent first. Each row shows an
error and the first record that had it. Errors that differ only in numbers,
paths or quoted text share a row. Pass a record's number to millrace dead show
for details. With --json, every record is printed as one line of JSON, ordered
by record number.`,
		Example: "  millrace dead list k3x9a-7\n  millrace dead list --json k3x9a-7 | jq -r .file | sort | uniq -c",
		Args:    requireOneArg(missingJobMessage),
	}

	return a.asSingleJobCommand(cmd, func(ctx context.Context, conn *connection, args []string) error {
		if a.wantsJSON {
			return conn.forEachDeadLetter(ctx, args[0], func(_ int, letter *pb.DeadLetter) error { return a.printJSONLine(letter) })
		}

		var groups view.DeadLetterGroups
		err := conn.forEachDeadLetter(ctx, args[0], func(_ int, letter *pb.DeadLetter) error {
			groups.Add(letter)
			return nil
		})
		if err != nil {
			return err
		}

		if err := a.printTable(groups.Table()); err != nil {
			return err
		}
		if groups.HasRepeatedError() {
			fmt.Fprintln(a.stderr, "similar errors share a row, which shows the first of them; --json lists every record")
		}
		return nil
	})
}

func (a *app) deadShowCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "show ID [NUMBER]", Short: "Show one bad record and its error",
		Long: `Show one bad record with its file, its offset, its error, and the stack trace or
the end of standard error. Without a number, the first record is shown.`,
		Example: "  millrace dead show k3x9a-7\n  millrace dead show k3x9a-7 12",
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 2 {
				return nil
			}
			return requireOneArg(missingJobMessage)(cmd, args)
		},
	}

	return a.asSingleJobCommand(cmd, func(ctx context.Context, conn *connection, args []string) error {
		number := 1
		if len(args) > 1 {
			var err error
			if number, err = parseDeadLetterNumber(args[1]); err != nil {
				return err
			}
		}
		return a.printDeadLetter(ctx, conn, args[0], number)
	})
}

func parseDeadLetterNumber(text string) (int, error) {
	number, err := strconv.Atoi(text)
	if err != nil || number < 1 {
		return 0, usageErrorf("%q is not a record number: numbers start at 1, and millrace dead list shows them", text)
	}
	return number, nil
}

// errStopIteration ends the loop of forEachDeadLetter early, once the requested dead letter is found.
var errStopIteration = errors.New("found")

// fetchDeadLetter returns the dead letter with the given number.
func (conn *connection) fetchDeadLetter(ctx context.Context, id string, number int) (found *pb.DeadLetter, err error) {
	last := 0
	err = conn.forEachDeadLetter(ctx, id, func(n int, letter *pb.DeadLetter) error {
		last = n
		if n < number {
			return nil
		}
		found = letter
		return errStopIteration
	})

	switch {
	case found != nil:
		return found, nil
	case err == nil && last == 0:
		return nil, conn.noDeadLettersError(ctx, id)
	case err == nil:
		return nil, failureError(fmt.Errorf("there is no record %d: job %s has sent %s to the dead letters",
			number, id, view.FormatCount(int64(last), "record", "records")))
	}
	return nil, err
}

// noDeadLettersError returns the error to show when a job has no dead letters. The error says whether the job
// never had any, or `dead drop` deleted them.
func (conn *connection) noDeadLettersError(ctx context.Context, id string) error {
	job, err := conn.Get(ctx, id)
	switch {
	case err != nil:
		return conn.wrapRPCError(ctx, err)
	case job.GetDeadLettersDropped():
		return failureError(fmt.Errorf("the dead letters of job %s were dropped", id))
	}
	return failureError(fmt.Errorf("job %s has no dead letters", id))
}

func (a *app) printDeadLetter(ctx context.Context, conn *connection, id string, number int) error {
	found, err := conn.fetchDeadLetter(ctx, id, number)
	switch {
	case err != nil:
		return err
	case a.wantsJSON:
		return a.printJSON(found)
	}
	return a.printf("%s", view.FormatDeadLetter(found))
}

func (a *app) deadExportCommand() *cobra.Command {
	var path string
	var overwrite bool
	cmd := &cobra.Command{
		Use: "export ID", Short: "Export the bad records, so you can fix and rerun them",
		Long: `Export a job's bad records in the format and encoding of its input, so you can
fix them and run the same job on the exported file.

Exported CSV includes a header. If the job skips lines at the start of each
file, the same number of empty lines precedes the header, so that the job skips
no data. Parquet rows are exported as JSON.

A record that failed in a later step may have been transformed by earlier steps,
so it can't be used as input again. The export omits these records and exits
with status 1. Use millrace retry to process them.`,
		Example: "  millrace dead export k3x9a-7 -o bad.csv\n  millrace dead export k3x9a-7 | less",
		Args:    requireOneArg(missingJobMessage),
	}

	cmd.Flags().StringVarP(&path, outputFlag, "o", "", "write to this `file` instead of standard output")
	cmd.Flags().BoolVar(&overwrite, "overwrite", false, "replace the output file if it exists")

	return a.asSingleJobCommand(cmd, func(ctx context.Context, conn *connection, args []string) error {
		job, err := conn.Get(ctx, args[0])
		if err != nil {
			return conn.wrapRPCError(ctx, err)
		}

		// Refuse to replace an existing file unless --overwrite is set. The file may be an earlier export that
		// the user has corrected by hand.
		rule := overwriteRule{
			canReplaceContent: func(io.Reader) bool { return overwrite },
			errorSuffix:       ": choose another name, or add --overwrite, which deletes the old file",
		}
		files := commandFiles{outputPathsByFlag: map[string]string{outputFlag: path}}
		file, err := a.openFlagOutputFile(ctx, files, outputFlag, rule)
		if err != nil {
			return failureError(err) // exit status 1, as in other commands that can't write --output
		}
		defer file.Close()

		to := a.stdout
		if file != nil {
			if err := file.truncateOnce(); err != nil {
				return failureError(err)
			}
			to = file.file
		}

		out := newResultWriter(to, conn, nil)
		out.SanitizeIfUntrusted(job)
		exportErr := a.exportDeadLetters(ctx, conn, job, out) // an export that skips records still writes the others
		if err := file.syncContent(); err != nil {
			return failureError(err)
		}
		return exportErr
	})
}

// exportDeadLetters writes a job's bad records in the format of the job's input. It skips truncated
// records, because they could be mistaken for whole records. It also skips the input of later steps, because
// the same job would apply its earlier steps to such a record twice.
func (a *app) exportDeadLetters(ctx context.Context, conn *connection, job *pb.Job, to io.Writer) error {
	id := job.GetId()
	inputFormat, err := a.fetchInputFileFormat(ctx, conn, id)
	if err != nil {
		return err
	}
	encoded, err := sources.NewEncodingWriter(to, inputFormat.encoding)
	if err != nil {
		return failureError(err)
	}

	header := inputFormat.formatHeader()
	truncatedCount := 0
	var laterStepCount int64
	err = conn.forEachDeadLetter(ctx, id, func(n int, letter *pb.DeadLetter) error {
		if !inputFormat.holdsSourceRecord(letter) {
			laterStepCount++
			return nil
		}
		record := protocol.DeadLetterRecord(letter)
		if view.IsRecordTruncated(letter) {
			truncatedCount++
			lostBytes := letter.GetRecordSizeBytes() - int64(len(record))
			fmt.Fprintf(a.stderr, "millrace: skipped record %d: it was truncated by %s (%s)\n",
				n, view.FormatBytes(lostBytes), view.Sanitize(view.FormatRecordLocation(letter)))
			return nil
		}

		text := inputFormat.formatRecord(bytes.TrimSuffix(record, []byte("\n")))
		line := slices.Concat(header, text, []byte{inputFormat.dialect.Newline()})
		header = nil // only the first record is preceded by the header
		if _, err := encoded.Write(line); err != nil {
			return failureError(err)
		}
		return nil
	})
	if err != nil {
		return err
	}
	if err := encoded.Close(); err != nil {
		return err
	}

	switch {
	case laterStepCount > 0:
		return failureError(incompleteExportError(job, laterStepCount, conn.journalStoreURL))
	case truncatedCount > 0:
		return &exitError{status: exitFailure} // each of these records was reported above
	}
	return nil
}

// incompleteExportError says that an export lacks n records of later steps, and how to get their results.
func incompleteExportError(job *pb.Job, n int64, store string) error {
	text := view.FormatCount(n, "record is", "records are") + " not exported: the job saved a later step's input, which differs from the original record"
	if job.GetRetriable() {
		text += "\n  " + advice.RetryCommandHint(job, store).GetText()
	}
	list := "millrace dead list --json " + job.GetId()
	if store != "" {
		list += " --store " + shellword.Quote(store)
	}
	return fmt.Errorf("%s\n  to see the later step's input: %s", text, list)
}

// inputFileFormat describes how a job's input files are written: their encoding, their dialect, and the
// number of lines to skip at their start. For CSV with a header, it also has the column names.
type inputFileFormat struct {
	encoding      string
	skipLineCount int
	dialect       *textreader.Dialect
	columnNames   []string
	stagePlans    []*workpb.StagePlan
}

// holdsSourceRecord reports whether a dead letter has a record of the job's input, and not a result of one of its
// steps.
func (f inputFileFormat) holdsSourceRecord(letter *pb.DeadLetter) bool {
	n := int(letter.GetRange().GetStage())
	if n < 1 || n > len(f.stagePlans) {
		return true
	}
	stage := f.stagePlans[n-1]

	// Consider only the user's own steps, and not those that the planner has added.
	isInternal := func(s *workpb.Step) bool { return s.GetSql() == nil && s.GetJobStage() == 0 }
	steps := slices.DeleteFunc(slices.Clone(stage.GetSteps()), isInternal)
	if !stage.GetInput().IsSource() {
		return len(steps) > 0 && steps[0].GetJobStage() == 1 // the stage begins with the job's first step
	}

	// A batch that fails saves its own input as dead letters. However, a step that skips a record saves the record as
	// that step received it, and only the first step knows the record's offset.
	isFromFailedBatch := letter.GetAttempts() > 0
	isFromFirstStep := letter.GetOffset() >= 0
	hasOneStep := len(steps) <= 1 && !stage.GetCut().GetSerial() // a stream's stage has its steps inside a StreamStep
	return isFromFailedBatch || isFromFirstStep || hasOneStep
}

// fetchInputFileFormat fetches a job's plan, and returns the layout of the job's input files.
func (a *app) fetchInputFileFormat(ctx context.Context, conn *connection, id string) (inputFormat inputFileFormat, err error) {
	explained, err := rpc.ExplainJob(ctx, conn, id)
	if err != nil {
		return inputFormat, conn.wrapRPCError(ctx, err)
	}

	plan := explained.GetPlan()
	inputFormat.stagePlans = plan.GetStages()
	inputFormat.encoding = plan.GetEncoding()
	inputFormat.skipLineCount = int(plan.GetCsv().GetSkip())
	inputFormat.dialect, err = format.InputDialect(processor.Input{Format: plan.GetFormat(), Csv: plan.GetCsv()})
	if err != nil {
		return inputFormat, failureError(err)
	}

	switch {
	case plan.GetFormat() != pb.Format_FORMAT_CSV || !plan.GetCsv().GetHeader():
		return inputFormat, nil
	case len(plan.GetHeaders()) > 0:
		fmt.Fprintln(a.stderr, "millrace: the export has no header, because the input files have different columns")
		return inputFormat, nil
	}
	inputFormat.columnNames = format.ColumnNames(plan.GetColumns())
	return inputFormat, nil
}

// formatHeader returns the first lines of a file of exported dead letters. They are one empty line for each
// line that --csv-skip skips, and then the column names, if any. With this header, the same job can
// read the exported file.
func (f inputFileFormat) formatHeader() []byte {
	skipped := bytes.Repeat([]byte{f.dialect.Newline()}, f.skipLineCount)
	if f.columnNames == nil {
		return skipped
	}
	return f.dialect.AppendRecord(skipped, f.columnNames)
}

// formatRecord converts a dead letter's record to the format of the input files. When a user's function
// fails on a CSV row, the dead letter holds the row as a JSON object. This method turns such an object
// back into CSV, and returns any other text unchanged.
func (f inputFileFormat) formatRecord(text []byte) []byte {
	var object map[string]any
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	if f.columnNames == nil || !bytes.HasPrefix(text, []byte("{")) || decoder.Decode(&object) != nil {
		return text
	}

	fields := make([]string, len(f.columnNames))
	for i, name := range f.columnNames {
		switch value, known := object[name]; {
		case !known:
			return text
		case value != nil:
			fields[i] = fmt.Sprint(value)
		}
	}
	return bytes.TrimRight(f.dialect.AppendRecord(nil, fields), "\r\n")
}

func (a *app) deadDropCommand() *cobra.Command {
	return a.newJobActionCommand("drop", "Delete the bad records of jobs",
		"Delete the dead letters of jobs. The jobs and their results are kept.",
		"  millrace dead drop k3x9a-7",
		func(ctx context.Context, conn *connection, id string) error {
			if err := conn.DropDeadLetters(ctx, id); err != nil {
				return err
			}
			if a.wantsJSON {
				return a.printJSONLine(map[string]any{"id": id, "dropped": true})
			}
			return a.printf("dropped the dead letters of job %s\n", id)
		})
}

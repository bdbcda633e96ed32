// Package jobflags turns a command line into a job. It decides which flag sets which field of the
// JobSpec, how flags and arguments override a job file, and how errors name those flags. It doesn't
// run the job or write its result.
package jobflags

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/contract/sqlsecret"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
)

// Job is the job that a command line describes.
type Job struct {
	// Spec is the job's specification, already validated by jobspec.Check.
	Spec *pb.JobSpec
	// Queries are the queries from the command line. They don't include the queries of a job file.
	Queries Queries
	// DefinitionFiles holds the path of the job file, or the paths of the query files.
	DefinitionFiles []string
	// OutputFile is the path of a single output file, as in -o out.parquet. The client writes this file.
	// The path is empty if the result goes to a folder or to standard output.
	OutputFile string
	// Overwrite allows the client to replace OutputFile.
	Overwrite bool
	// IfChanged is the value of --if-changed, "keep" or "restart", if that flag tells a local run how to continue
	// an unfinished job. Otherwise it is empty.
	IfChanged string
	// Format and CSV are the output's format and dialect, if a COPY statement names the output.
	Format string
	CSV    output.CSVDialect
	// UsesLocalTimeZone means that the user gave no time zone, so the job uses this machine's time zone.
	UsesLocalTimeZone bool
	// Warning describes a likely mistake in the command line, or is empty.
	Warning string
}

// Parse builds the job from the parsed flags and the command's arguments. Unless a flag such as --sql or --command
// says what to do, the first argument is a query, a query file or a job file. The other arguments are the input
// paths. Any error means that the user's command is wrong. If the job fails validation, the error is a
// jobspec.Faults.
func (f *Flags) Parse(args []string) (*Job, error) {
	if len(f.steps) > 0 && f.isAnyFlagSet("mapper", "reducer") {
		return nil, errors.New("--mapper and --reducer can't be chained with --sql, --command, --python or --function: write a job file, with exchange: sort for the reducer")
	}

	lists, args, err := splitValueLists(args)
	if err != nil {
		return nil, err
	}
	queries, args, err := f.extractQueries(args)
	if err != nil {
		return nil, err
	}

	spec := &pb.JobSpec{}
	files := queries.filePaths()
	if !f.isAnyFlagSet(processorFlags...) && len(args) > 0 && IsJobFile(args[0]) {
		if spec, err = readJobFile(args[0]); err != nil {
			return nil, err
		}
		f.hasJobFile = true
		files = args[:1]
		args = args[1:]
	}

	if len(args) > 0 && len(lists) > 0 {
		return nil, fmt.Errorf("%q comes before :::, but a job has either files or lists: put the whole command in quotes, as in --command 'gzip {}' ::: a b", args[0])
	}
	if len(args)+len(lists) > 0 {
		// The arguments replace the job file's input. The file's format options still apply.
		s := ensureSource(spec)
		s.Files = expandBraceRanges(args)
		s.Stdin = false
		s.Records = nil
		s.Range = nil
		s.Lists = lists
		if err := f.resolveConnectorInput(s); err != nil {
			return nil, err
		}
	}

	return f.finalizeJob(&Job{Spec: spec, Queries: queries, DefinitionFiles: files, Warning: f.jobFileAsInputWarning(args)})
}

// ParseInput builds the job that reads all records of the given paths. The flags come from AddInputFlags.
func (f *Flags) ParseInput(paths []string) (*Job, error) {
	for _, path := range paths {
		if kind := connectorspec.KindForURL(path); kind != nil && kind.StreamsByDefault {
			// Don't quote the URL, which is unchecked and may hold a password.
			return nil, errors.New("this command reads only files: to look at a topic, use millrace run --until now 'FROM input LIMIT 10' kafka://BROKER/TOPIC")
		}
	}
	return f.finalizeJob(&Job{Spec: newQuerySpec(expandBraceRanges(paths), "FROM input")})
}

// finalizeJob applies the flags to a job, and validates the job. It also fills in information that only the client has,
// such as the local time zone and the source code of Python functions.
func (f *Flags) finalizeJob(job *Job) (*Job, error) {
	spec := job.Spec
	if err := f.checkIfExistsConflict(); err != nil {
		return nil, err
	}
	f.applyToSpec(spec)

	// Resolve the input, and then the output, which depends on whether the job is a stream.
	if err := f.resolveStreamMode(spec); err != nil {
		return nil, err
	}
	if err := f.checkCallSize(spec); err != nil {
		return nil, err
	}
	if jobspec.LacksRequiredInput(spec) && isStdinRedirected() {
		f.inferStdinInput(spec)
	}
	job.Warning = cmp.Or(job.Warning, f.stageLimitOverrideWarning(spec))
	if err := convertValueListToLines(spec); err != nil {
		return nil, err
	}
	if err := convertCopyToOutput(job); err != nil {
		return nil, err
	}
	if err := f.resolveOutput(job); err != nil {
		return nil, err
	}
	// Set this format now, because the validation of --output-name depends on it.
	if f.OutputFormat != nil && *f.OutputFormat == "files" {
		output.SetJobFormat(spec, pb.Format_FORMAT_FILES)
	}
	f.resolveIfChanged(job)

	if err := f.checkStagesAndInput(spec); err != nil {
		return nil, err
	}
	if err := embedPythonModules(spec); err != nil {
		return nil, err
	}
	if err := embedRequirements(spec); err != nil {
		return nil, err
	}

	job.UsesLocalTimeZone = spec.GetTimeZone() == ""
	if job.UsesLocalTimeZone {
		spec.TimeZone = LocalTimeZone()
	}

	faults := slices.Concat(jobspec.Check(spec), sqlsecret.Check(spec), checkTimeZone(spec.GetTimeZone()),
		jobspec.CheckShellOperators("stages", spec.GetStages()))
	if len(faults) == 0 { // these errors quote the query, which must have no secret
		faults = catalog.CheckParams(spec)
	}
	if len(faults) > 0 {
		return nil, f.replacePathsWithFlagNames(job.Queries.annotateErrorPositions(faults))
	}
	return job, nil
}

// inferStdinInput makes standard input the input of a job that names none, if the job evidently processes it line by
// line. As in GNU parallel, a command with a placeholder such as {} then runs for each line.
func (f *Flags) inferStdinInput(spec *pb.JobSpec) {
	var command string
	if len(f.steps) > 0 {
		command = spec.GetStages()[0].GetCommand()
	}

	// Only {1} counts as a column here, because a name in braces may be the program's own syntax.
	usesFirstColumn := make(placeholder.ColumnNames, 1).ReferencesColumn(command, 0)
	hasPlaceholder := (len(placeholder.FindItemPlaceholders(command)) > 0 || usesFirstColumn) && !advice.BracesBelongToProgram(command)

	if hasPlaceholder {
		setField(spec.GetStages()[0].ProtoReflect(), "command_options.each_line", true)
	}
	if hasPlaceholder || f.isAnyFlagSet("each-line", "python", "function") {
		ensureSource(spec).Stdin = true
	}
}

// isStdinRedirected reports whether standard input is a pipe or a file, and not a terminal.
func isStdinRedirected() bool {
	info, err := os.Stdin.Stat()
	return err == nil && info.Mode()&os.ModeCharDevice == 0
}

// jobFileAsInputWarning returns a warning if the job's only input file is itself a valid job file. For example,
// `run job.yaml --sql …` reads job.yaml as data, but the user probably wanted to replace its query.
func (f *Flags) jobFileAsInputWarning(inputs []string) string {
	if f.hasJobFile || len(inputs) != 1 || !IsJobFile(inputs[0]) {
		return ""
	}

	// Skip large files, which are probably data. On a long line of JSON, the YAML parser can take
	// minutes to report a syntax error.
	const maxLikelyJobBytes = 8 << 10
	if info, err := os.Stat(inputs[0]); err != nil || !info.Mode().IsRegular() || info.Size() > maxLikelyJobBytes {
		return ""
	}
	if _, err := readJobFile(inputs[0]); err != nil {
		return ""
	}
	return "the job file " + inputs[0] + " is read as input: to run it as a job, remove the query, --command, --python or --function"
}

// checkStagesAndInput checks that the job has stages and an input. Its error tells the user what to add.
func (f *Flags) checkStagesAndInput(spec *pb.JobSpec) error {
	switch {
	case len(spec.GetStages()) == 0:
		other := "to look at files, use millrace describe"
		if isStdinRedirected() && !jobspec.HasInput(spec) {
			other = `for a query on standard input, write ` + f.cmd.CommandPath() + ` "$(cat)"`
		}
		return fmt.Errorf("nothing to do: give a query, a .sql file or a job file as the first argument, "+
			"or one of --sql, --command, --python and --function; %s\nSee: %s --help", other, f.cmd.CommandPath())
	case f.isAnyFlagSet("format") && readsNoFile(context.Background(), spec):
		return errors.New("--format is for the input, but the query reads no file: for the result's format, use --output-format")
	case runner.FollowsStdin(spec) && len(spec.GetSource().GetFiles()) > 1:
		return errors.New("a stream can follow standard input or files, but not both: leave out - or the files")
	case !jobspec.LacksRequiredInput(spec):
		return resolveQueryInputs(context.Background(), spec)
	case spec.GetFollow() != nil && spec.GetStages()[0].GetSql() != "":
		return errors.New("no input to follow: write FROM input, and name files, a kafka:// URL or - for standard input after the query; " +
			"files that a query names are lookup tables, and two streams can't be joined; " + location.TopicJoinAdvice)
	case isStdinRedirected() && spec.GetStages()[0].GetCommand() != "":
		return errors.New("no input: add - to pass standard input to the program, or --each-line to run it for each line; or name files, folders or patterns")
	case isStdinRedirected():
		return errors.New("no input: add - to read standard input, or name files, folders or patterns")
	}
	return errors.New("no input: name files, folders or patterns, or - for standard input")
}

// IsJobFile reports whether path has the extension of a job file.
func IsJobFile(path string) bool {
	return slices.Contains([]string{".yaml", ".yml", ".json"}, strings.ToLower(location.Ext(path)))
}

// readJobFile reads a job file, and parses and validates it with jobspec.ParseJob. The path "-" means standard input.
func readJobFile(path string, extraChecks ...func(*pb.JobSpec) jobspec.Faults) (*pb.JobSpec, error) {
	data, err := readPathOrURL(path, jobspec.MaxJobFileBytes)
	if err != nil {
		return nil, fmt.Errorf("job file: %w", err)
	}
	if path == "-" {
		path = "stdin"
	}
	return jobspec.ParseJob(data, path, extraChecks...)
}

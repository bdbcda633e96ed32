package jobflags

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// addBatchFlag adds --batch, which sets the size of batches and the maximum number of files in a batch.
func (f *Flags) addBatchFlag() {
	const usage = "the size of each batch, such as 1000 (records), 64MB, 10files or 1/8 (of the input). You can add a limit on files, as in 64MB,10files. " +
		"A stream accepts only records (default: based on measured speed)"

	limits := &pb.Batching{}
	added := addRepeatableFlag(f, "batch", "", "size", usage, func(s string) (*pb.Batching, error) {
		for part := range strings.SplitSeq(s, ",") {
			if err := addBatchLimit(limits, strings.TrimSpace(part)); err != nil {
				return nil, err
			}
		}
		return limits, nil
	})

	added.extraFieldPaths = []string{"batch.batches", "batch.records", "batch.bytes", "batch.files"}
	added.apply = func(spec *pb.JobSpec, _ any) {
		if spec.Batch == nil {
			spec.Batch = &pb.Batching{}
		}
		// Replace all three size fields, because the job file may give the size in a different unit than the flag.
		if hasBatchSize(limits) {
			spec.Batch.Batches = limits.Batches
			spec.Batch.Records = limits.Records
			spec.Batch.Bytes = limits.Bytes
		}
		if limits.Files > 0 {
			spec.Batch.Files = limits.Files
		}
	}
}

// batchFlagVariantsByPath names the variants of --batch that only some jobs support. An error can then reject "--batch
// with bytes", for example, rather than the flag as a whole.
var batchFlagVariantsByPath = map[string]string{
	"batch.batches": "1/N", "batch.bytes": "with bytes", "batch.files": "with files",
}

func hasBatchSize(b *pb.Batching) bool { return b.Batches > 0 || b.Records > 0 || b.Bytes > 0 }

// fileCountPattern matches a limit such as 10files or 1file.
var fileCountPattern = regexp.MustCompile(`^(.*?) *files?$`)

// addBatchLimit parses one of the comma-separated limits in --batch, such as 64MB, and adds it to b. A batch may have
// one size and one limit on files.
func addBatchLimit(b *pb.Batching, text string) (err error) {
	if delay, err := jobspec.ParseDuration(text); err == nil && delay > 0 {
		return fmt.Errorf("%q is not a size: set the time between batches with --delay %s", text, text)
	}

	part := &pb.Batching{}
	if files := fileCountPattern.FindStringSubmatch(text); files != nil {
		part.Files, err = parseUnsigned[uint32](files[1])
	} else if batches, ok := strings.CutPrefix(text, "1/"); ok {
		part.Batches, err = parseUnsigned[uint64](batches)
	} else if strings.HasSuffix(text, "B") {
		part.Bytes, err = jobspec.ParseBytes(text)
	} else {
		part.Records, err = parseUnsigned[uint64](text)
	}

	switch {
	case err != nil, !hasBatchSize(part) && part.Files == 0:
		return fmt.Errorf("%q is not a size: write 1000 for records, 64MB for bytes, 10files, or 1/8 for eight batches", text)
	case hasBatchSize(part) && hasBatchSize(b), part.Files > 0 && b.Files > 0:
		return errors.New("a batch has one size, and at most one limit on files: keep one of each")
	case part.Files > 0:
		b.Files = part.Files
	default:
		b.Batches = part.Batches
		b.Records = part.Records
		b.Bytes = part.Bytes
	}
	return nil
}

const pythonBatchTypePath = "stages[].python_options.format"

// pythonBatchTypes returns the types in which a Python function can receive a batch, such as pandas.
func pythonBatchTypes() []string {
	return jobspec.AllowedEnumNames(specFieldDescriptor(pythonBatchTypePath))
}

// addPythonBatchesFlag adds --python-batches. Its optional value is the type of the function's argument.
func (f *Flags) addPythonBatchesFlag() {
	const usage = "call the function with many records at once, as an Arrow table; =pandas, =polars or =numpy passes that type instead"
	added := addFlag(f, "python-batches", "stages[].python_options.batches", "bool", usage, func(s string) (string, error) {
		if _, err := strconv.ParseBool(s); err != nil && !slices.Contains(pythonBatchTypes(), s) {
			return "", fmt.Errorf("%q is not one of %s", s, strings.Join(pythonBatchTypes(), ", "))
		}
		return s, nil
	})
	f.cmd.Flags().Lookup(added.name).NoOptDefVal = "true"

	added.extraFieldPaths = []string{pythonBatchTypePath}
	added.apply = func(spec *pb.JobSpec, v any) {
		on, _ := strconv.ParseBool(v.(string)) // false if the value names a type, such as pandas
		batchType, hasType := jobspec.ParseEnum(specFieldDescriptor(pythonBatchTypePath).Enum(), v.(string))
		for _, stage := range pythonStages(spec) {
			setField(stage.ProtoReflect(), "python_options.batches", on || hasType)
			if hasType {
				setField(stage.ProtoReflect(), "python_options.format", batchType)
			} else if !on {
				setField(stage.ProtoReflect(), "python_options.format", nil)
			}
		}
	}
}

// checkCallSize refuses --call-size in a job without a Python function. In such a job, the user probably means
// --batch.
func (f *Flags) checkCallSize(spec *pb.JobSpec) error {
	if f.isAnyFlagSet("call-size") && !slices.ContainsFunc(jobspec.FlattenedStages(spec), isPython) {
		return errors.New("--call-size sets the records in each call of a Python function: for a program or a query, use --batch N")
	}
	return nil
}

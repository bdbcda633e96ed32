package sink

import (
	"cmp"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// stagingPrefix begins the staging folder's name. Readers of data folders skip such names.
	stagingPrefix = source.StagingPrefix
	// retryInfix separates a job's ID from its retry number.
	retryInfix = "-retry-"
	// SuccessMark is the name of the file that appears once all output files are in place, unless the result is
	// incomplete. The file is empty, because Polars would otherwise read it as data. The names of receipts also
	// begin with SuccessMark; see layout.receipt.
	SuccessMark = source.SuccessMark
)

// mode says what a commit does with a folder's previous files.
type mode pb.IfExists

const (
	needsEmpty           = mode(pb.IfExists_IF_EXISTS_UNSPECIFIED)
	overwrites           = mode(pb.IfExists_IF_EXISTS_OVERWRITE)
	appends              = mode(pb.IfExists_IF_EXISTS_APPEND)
	overwritesPartitions = mode(pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS)
	skipsExisting        = mode(pb.IfExists_IF_EXISTS_SKIP_EXISTING)
)

// shares reports whether the folder also holds the results of other jobs, which may commit at the same time.
func (m mode) shares() bool { return m != needsEmpty && m != overwrites }

// removes reports whether the commit removes previous files.
func (m mode) removes() bool { return m == overwrites || m == overwritesPartitions }

// layout has the rules that folders and buckets share: how a job's files are named, and which other files its
// commit may touch. It changes no file.
type layout struct {
	path             string
	mode             mode
	job              string // the job's ID and its retry number
	extension        string
	encoding         *workpb.EncodeStep // nil before the job is planned
	columns          []*workpb.Column   // the result's columns; nil if they are unknown
	timeZone         string
	readable         *roots.Roots // used only to read the folder
	marker           string       // see Target.Mark
	partitionBy      []string     // the columns that name subfolders
	pattern          string       // the name pattern for one file per item; empty for numbered files
	perRecord        bool         // the pattern names one file per record of the result
	namesInvocations bool         // the pattern names one file per invocation of a program
	namesLate        bool         // the items come from an earlier stage, so the planner can't name them
	publishes        bool         // see jobspec.PublishesOutputs
	inputs           string       // the folder that {dir} is relative to
	incomplete       bool         // the commit removes the success mark, and writes none; see JobContext.is_incomplete
	repair           repair
	draft            *workpb.BookmarkDraft // nil without a bookmark
	replaceable      []string              // BookmarkDraft.replaceable_files, sorted

	// The following fields are set only if the folder holds a Delta or Iceberg table.
	owner          string // see IsPartOf
	suffix         string // the suffix of the staging marker
	keptPartitions int    // see format.EncoderOptions
	unsorted       bool   // the records are not sorted by partition, because some values are computed
}

func layoutOf(r *roots.Roots, job *workpb.JobContext) layout {
	files := job.GetSpec().GetSink().GetFiles()
	name := CommitName(job.GetJobId(), job.GetRetryNumber())
	ifExists := modeOf(job)
	// A job that replaces a stream must continue that stream's files, so it uses the stream's name.
	if job.GetSpec().GetFollow() != nil {
		name = WriterOf(job)
		ifExists = appends
	}
	return layout{
		path:             files.GetFolder(),
		mode:             ifExists,
		incomplete:       job.GetIsIncomplete(),
		repair:           repairOf(job),
		encoding:         job.GetPlan().GetFileEncoding(),
		columns:          job.GetPlan().GetResultColumns(),
		timeZone:         job.GetSpec().GetTimeZone(),
		readable:         r,
		draft:            job.GetPlan().GetBookmark(),
		replaceable:      slices.Sorted(slices.Values(job.GetPlan().GetBookmark().GetReplaceableFiles())),
		job:              name,
		extension:        extensionOf(job.GetPlan()),
		marker:           job.GetPlan().GetSinkMarker(),
		pattern:          jobspec.NamePattern(job.GetSpec()),
		perRecord:        jobspec.HasFilePerRecord(job.GetSpec()),
		namesInvocations: jobspec.NamingStage(job.GetSpec()) != nil,
		publishes:        jobspec.PublishesOutputs(job.GetSpec()),
		namesLate:        !job.GetPlan().GetNamesChecked(),
		partitionBy:      partitionsOf(job),
		inputs:           job.GetPlan().GetInputFolder(),
	}
}

// options returns the options for encoding the job's files. The encoder passes its notes to tell.
func (f *layout) options(tell func(*pb.Note)) format.EncoderOptions {
	o := format.OptionsOf(f.encoding, tell)
	o.KeptPartitions = f.keptPartitions
	return o
}

// extensionOf returns the extension of numbered files. It validates the extension, because the plan comes from
// another worker.
func extensionOf(plan *workpb.Plan) string {
	if jobspec.IsExtension(plan.GetPartExtension()) {
		return plan.GetPartExtension()
	}
	return cmp.Or(formats.Of(plan.GetResultFormat()).PartExtension, ".txt")
}

// partitionsOf returns the job's partition columns. If the job names none, it returns the partition columns that
// the planner found in the folder.
func partitionsOf(job *workpb.JobContext) []string {
	if own := job.GetSpec().GetSink().GetFiles().GetPartitionBy(); len(own) > 0 {
		return own
	}
	return job.GetPlan().GetFileEncoding().GetPartitionBy()
}

// mayReplace reports whether an output file may overwrite an existing file of the same name.
func (f *layout) mayReplace(name string) bool {
	if f.pattern == "" {
		return false
	}
	_, isListed := slices.BinarySearch(f.replaceable, name)
	return f.mode == overwrites || isListed
}

// publishesFile reports whether an attempt puts the named output in place. Otherwise the commit does.
func (f *layout) publishesFile(name string) bool { return f.publishes && !f.mayReplace(name) }

// publishesBatch is like publishesFile, for the output of a batch. An invocation's output has no name yet, but never replaces
// a file.
func (f *layout) publishesBatch(splits []*workpb.Split) bool {
	if !f.publishes || f.namesInvocations || len(splits) != 1 {
		return f.publishes
	}
	return f.publishesFile(NameOf(f.pattern, splits[0].GetSource(), int(splits[0].GetFragment()), f.inputs).Name)
}

// unpublished returns the files that wait for the commit.
func (f *layout) unpublished(files []*workpb.OutputFile) []*workpb.OutputFile {
	return slices.DeleteFunc(files, func(file *workpb.OutputFile) bool { return f.publishesFile(file.GetName()) })
}

// hidden returns the staging folder's name.
func (f *layout) hidden() string { return stagingPrefix + f.job }

// receipt returns the name of the commit's receipt: an empty file that shows that this job has placed all its
// files. It returns "" if the output files and the success mark are enough to identify the commit. That is the case
// if their names include the job's ID, or if they are new files in a shared folder.
func (f *layout) receipt(list *workpb.CommitList) string {
	if f.draft != nil {
		return markerFile(f.draft.GetMarker())
	}
	filesTell := f.mode.shares() || len(list.GetFiles()) > 0 && f.pattern == ""
	forRetry := f.repair.mayFollow && f.retryNeedsReceipt(int64(len(list.GetFiles())))
	if filesTell && !forRetry && !f.incomplete {
		return ""
	}
	return SuccessMark + "-" + f.job
}

// marks returns the empty files that the commit writes after its last change, in that order.
func (f *layout) marks(list *workpb.CommitList) (names []string) {
	if receipt := f.receipt(list); receipt != "" {
		names = append(names, receipt)
	}
	if !f.incomplete {
		names = append(names, SuccessMark)
	}
	return names
}

// endsWithSuccessMark reports whether the commit is finished only if the folder has the success mark. In a shared
// folder, another job's incomplete result may have removed the mark since, so the proof alone counts there.
func (f *layout) endsWithSuccessMark(list *workpb.CommitList) bool {
	return !f.incomplete && (!f.mode.shares() || len(f.proof(list)) == 0)
}

// proof returns the files whose presence identifies this job's commit. To verify that the commit is finished, a
// caller must first find these files, and then the success mark if endsWithSuccessMark says so.
func (f *layout) proof(list *workpb.CommitList) []*workpb.OutputFile {
	if receipt := f.receipt(list); receipt != "" {
		return []*workpb.OutputFile{{Name: receipt}}
	}
	return list.GetFiles()
}

func (f *layout) notEmpty(held string) error {
	if strings.HasPrefix(held, stagingPrefix) {
		held += ", the files of a job that still runs or can be retried"
	}
	return processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.OutputNotEmpty.New("folder", f.path, "held", held))
}

func (f *layout) taken(name string) error {
	// The retry can't recognize the job's earlier files by their names, so the user must move them away.
	if f.perRecord && f.repair.replaces {
		return processor.Fatal("this retry writes all files again, because a step combines the records: move the job's files, such as %s, "+
			"out of %s, keep %s-…, and retry", name, f.path, SuccessMark)
	}
	return processor.Fatal("the output folder %s already holds %s, which this job may not replace: remove it, or choose another folder or name", f.path, name)
}

func (f *layout) holdsInput(input string) error {
	flag := "--single"
	if len(f.partitionBy) > 0 {
		flag = "the same --partition-by"
	}
	return processor.Fatal("the output folder %s holds %s, which is input: overwriting would remove it; name another folder. "+
		"To compact a folder, write a new one with %s, copy any %s* file into it, and then swap the two", f.path, input, flag, source.BookmarkPrefix)
}

// names gives the files numbered names, unless they are named after their inputs. In the returned map, each file's
// name maps to true, and each parent folder maps to false.
func (f *layout) names(files []*workpb.OutputFile) (map[string]bool, error) {
	names := make(map[string]bool, len(files))
	for i, file := range files {
		if f.pattern == "" {
			file.Name = filepath.Join(file.GetName(), f.partName(i, len(files)))
		}
		if !filepath.IsLocal(file.GetName()) {
			return nil, processor.Fatal("the output file %q of worker %s can't have that name", file.GetName(), file.GetWorker())
		}
		if _, taken := names[file.GetName()]; taken || liesIn(names, file.GetName()) {
			if f.perRecord {
				return nil, processor.Fatal("two records need the name %s: give each its own path, or add a column to --output-name", file.GetName())
			}
			return nil, sameName(file.GetName(), "one item", "another")
		}
		names[file.GetName()] = true
		for folder := filepath.Dir(file.GetName()); folder != "."; folder = filepath.Dir(folder) {
			names[folder] = false
		}
	}
	return names, nil
}

// partName returns the name of file i out of n. Sorting the names puts them in the order of i.
func (f *layout) partName(i, n int) string {
	return fmt.Sprintf("part-%s-%0*d%s%s", cmp.Or(f.draft.GetMarker().GetTag(), f.job), max(5, len(strconv.Itoa(n-1))), i, f.repairSuffix(n), f.extension)
}

// cleared returns the subfolders whose previous files the commit removes, in sorted order. The name "" means the
// whole output folder. The argument aliases is the result of settleFolders.
func (f *layout) cleared(files []*workpb.OutputFile, aliases []string) []string {
	folders := slices.Clone(aliases)
	if !f.mode.shares() {
		return []string{""}
	}
	if f.mode == overwritesPartitions {
		for _, file := range files {
			folders = append(folders, filepath.Dir(file.GetName())+"/")
		}
	}
	slices.Sort(folders)
	return slices.Compact(folders)
}

// isComplete reports whether a staged or placed entry matches the kind (file or folder) and the size that the
// worker reported.
func isComplete(info fs.FileInfo, file *workpb.OutputFile) bool {
	return info.IsDir() == file.GetFolder() && (info.IsDir() || info.Size() == file.GetBytes())
}

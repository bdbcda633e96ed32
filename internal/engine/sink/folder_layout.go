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
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file defines the naming rules for an output folder. The folder may contain:
//
//	part-JOB-00000.csv   a numbered file; with a name pattern, files are named after their items instead
//	_SUCCESS             the success mark, which shows that a commit has ended with a complete result
//	_SUCCESS-JOB         a receipt, which identifies a commit whose files can't; see commitReceiptName
//	_SUCCESS-append-…    an append receipt or an adoption marker; see folder_repeat.go
//
// It may also contain the staging folders of running jobs, and the markers of bookmarks (folder_markers.go).

const (
	// stagingPrefix begins the staging folder's name. Readers of data folders skip such names.
	stagingPrefix = source.StagingFolderPrefix
	// retryNumberSeparator separates a job's ID from its retry number.
	retryNumberSeparator = "-retry-"
	// SuccessFileName is the name of the file that appears once all output files are in place, unless the result is
	// incomplete. The file is empty, because Polars would otherwise read it as data. The names of receipts also
	// begin with SuccessFileName; see folderLayout.commitReceiptName.
	SuccessFileName = source.SuccessFileName
)

// writeMode says what a commit does with a folder's previous files.
type writeMode pb.IfExists

const (
	modeRequireEmpty        = writeMode(pb.IfExists_IF_EXISTS_UNSPECIFIED)
	modeOverwrite           = writeMode(pb.IfExists_IF_EXISTS_OVERWRITE)
	modeAppend              = writeMode(pb.IfExists_IF_EXISTS_APPEND)
	modeOverwritePartitions = writeMode(pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS)
	modeSkipExisting        = writeMode(pb.IfExists_IF_EXISTS_SKIP_EXISTING)
)

// sharesFolder reports whether the folder also holds the results of other jobs, which may commit at the same time.
func (m writeMode) sharesFolder() bool { return m != modeRequireEmpty && m != modeOverwrite }

// removesOldFiles reports whether the commit removes previous files.
func (m writeMode) removesOldFiles() bool { return m == modeOverwrite || m == modeOverwritePartitions }

// folderLayout holds the rules that DiskFolder and bucketFolder share: how a job's files are named, and which other
// files its commit may touch. It changes no file.
type folderLayout struct {
	path                  string
	mode                  writeMode
	commitName            string // the job's ID and its retry number
	extension             string
	encoding              *workpb.EncodeStep // nil before the job is planned
	resultColumns         []*workpb.Column   // the result's columns; nil if they are unknown
	timeZone              string
	readRoots             *dataroots.Roots // used only to read the folder
	stagingMarker         string           // see StagedTarget.CreateStaging
	partitionBy           []string         // the columns that name subfolders
	namePattern           string           // the name pattern for one file per item; empty for numbered files
	hasFilePerRecord      bool             // the pattern names one file per record of the result
	hasFilePerInvocation  bool             // the pattern names one file per invocation of a program
	mustReserveNames      bool             // the items come from an earlier stage, so the planner can't name them
	publishesBeforeCommit bool             // see jobspec.PublishesOutputsPerItem
	inputFolder           string           // the folder that {dir} is relative to
	isResultIncomplete    bool             // the commit removes the success mark, and writes none; see JobContext.is_incomplete
	retry                 retryInfo
	bookmarkDraft         *workpb.BookmarkDraft // nil without a bookmark
	replaceableFiles      []string              // BookmarkDraft.replaceable_files, sorted

	// isResumedCommit is true if the layout was restored from a commitIntent, so that the commit is already decided.
	isResumedCommit bool
	// receiptToLeave is the empty file that a resumed commit leaves for its job, if any; see chooseReceipt.
	receiptToLeave string
	// mayAdoptCommit is set while a repeatable append is first planned; see folder_repeat.go.
	mayAdoptCommit bool
	// stagingMarkerSuffix ends the staging marker of a job without a bookmark.
	stagingMarkerSuffix string

	// The following fields are set only if the folder holds a Delta or Iceberg table.
	dataFileOwner          string // see IsFileWrittenBy
	storedPartitionColumns int    // see format.EncoderOptions
	hasComputedPartitions  bool   // the records are not sorted by partition, because some values are computed
}

func newFolderLayout(r *dataroots.Roots, job *workpb.JobContext) folderLayout {
	files := job.GetSpec().GetSink().GetFiles()
	name := CommitName(job.GetJobId(), job.GetRetryNumber())
	ifExists := jobWriteMode(job)
	// A job that replaces a stream must continue that stream's files, so it uses the stream's name.
	if job.GetSpec().GetFollow() != nil {
		name = WriterName(job)
		ifExists = modeAppend
	}

	return folderLayout{
		path:                  files.GetFolder(),
		mode:                  ifExists,
		isResultIncomplete:    job.GetIsIncomplete(),
		retry:                 newRetryInfo(job),
		encoding:              job.GetPlan().GetFileEncoding(),
		resultColumns:         job.GetPlan().GetResultColumns(),
		timeZone:              job.GetSpec().GetTimeZone(),
		readRoots:             r,
		bookmarkDraft:         job.GetPlan().GetBookmark(),
		replaceableFiles:      slices.Sorted(slices.Values(job.GetPlan().GetBookmark().GetReplaceableFiles())),
		commitName:            name,
		extension:             partFileExtension(job.GetPlan()),
		stagingMarker:         job.GetPlan().GetSinkMarker(),
		namePattern:           jobspec.OutputNamePattern(job.GetSpec()),
		hasFilePerRecord:      jobspec.HasFilePerRecord(job.GetSpec()),
		hasFilePerInvocation:  jobspec.FilePerInvocationStage(job.GetSpec()) != nil,
		publishesBeforeCommit: jobspec.PublishesOutputsPerItem(job.GetSpec()),
		mustReserveNames:      !job.GetPlan().GetNamesChecked(),
		partitionBy:           jobPartitionColumns(job),
		inputFolder:           job.GetPlan().GetInputFolder(),
		mayAdoptCommit:        IsRepeatableAppend(job) && job.GetStage() == nil,
	}
}

// encoderOptions returns the options for encoding the job's files. The encoder passes its notes to onNote.
func (l *folderLayout) encoderOptions(onNote func(*pb.Note)) format.EncoderOptions {
	o := format.OptionsForStep(l.encoding, onNote)
	o.StoredPartitionColumns = l.storedPartitionColumns
	return o
}

// noOutputFileNote returns the note for a result without files. It returns nil if the folder has earlier files, or if
// declaring the columns wouldn't produce a file, as is the case for JSON and for partitions.
func (l *folderLayout) noOutputFileNote() *pb.Note {
	lacksHeader := l.encoding.GetHeader() && len(l.resultColumns) == 0
	isOmitted := l.encoding.GetOmitIfEmpty() && l.encoding.GetFormat() != pb.Format_FORMAT_JSON
	if !lacksHeader && !isOmitted || l.encoding.GetExisting() != nil || len(l.partitionBy) > 0 || l.namePattern != "" {
		return nil
	}
	return note.NoOutputFile.New("folder", l.path)
}

// partFileExtension returns the extension of numbered files. It validates the extension, because the plan comes from
// another worker.
func partFileExtension(plan *workpb.Plan) string {
	if jobspec.IsValidFileExtension(plan.GetPartExtension()) {
		return plan.GetPartExtension()
	}
	return cmp.Or(formats.Lookup(plan.GetResultFormat()).PartFileExtension, ".txt")
}

// jobPartitionColumns returns the job's partition columns. If the job names none, it returns the partition columns that
// the planner found in the folder.
func jobPartitionColumns(job *workpb.JobContext) []string {
	if own := job.GetSpec().GetSink().GetFiles().GetPartitionBy(); len(own) > 0 {
		return own
	}
	return job.GetPlan().GetFileEncoding().GetPartitionBy()
}

// mayReplace reports whether an output file may overwrite an existing file of the same name.
func (l *folderLayout) mayReplace(name string) bool {
	if l.namePattern == "" {
		return false
	}

	// The name of a companion, such as a.bam.bai, extends that of the output with which it is replaced.
	for end := len(name); end > strings.LastIndexByte(name, '/')+1; end-- {
		if _, isListed := slices.BinarySearch(l.replaceableFiles, name[:end]); isListed {
			return true
		}
	}
	return l.mode == modeOverwrite
}

// publishesFileEarly reports whether an attempt puts the named output in place. Otherwise the commit does.
func (l *folderLayout) publishesFileEarly(name string) bool {
	return l.publishesBeforeCommit && !l.mayReplace(name)
}

// publishesBatchEarly is like publishesFileEarly, for the output of a batch. An invocation's output has no name yet,
// but never replaces a file.
func (l *folderLayout) publishesBatchEarly(splits []*workpb.Split) bool {
	if !l.publishesBeforeCommit || l.hasFilePerInvocation || len(splits) != 1 {
		return l.publishesBeforeCommit
	}
	return l.publishesFileEarly(OutputForInput(l.namePattern, splits[0].GetSource(), int(splits[0].GetFragment()), l.inputFolder).Name)
}

// dropPublishedFiles returns the files that wait for the commit.
func (l *folderLayout) dropPublishedFiles(files []*workpb.OutputFile) []*workpb.OutputFile {
	return slices.DeleteFunc(files, func(file *workpb.OutputFile) bool { return l.publishesFileEarly(file.GetName()) })
}

// stagingFolderName returns the staging folder's name.
func (l *folderLayout) stagingFolderName() string { return stagingPrefix + l.commitName }

// commitReceiptName returns the name of the commit's receipt: an empty file that shows that this job has placed all its
// files. It returns "" if the output files and the success mark are enough to identify the commit. That is the case
// if their names include the job's ID, or if they are new files in a shared folder.
func (l *folderLayout) commitReceiptName(list *workpb.CommitList) string {
	if l.bookmarkDraft != nil {
		return markerFileName(l.bookmarkDraft.GetMarker())
	}
	filesIdentifyCommit := l.mode.sharesFolder() || len(list.GetFiles()) > 0 && l.namePattern == ""
	forRetry := l.retry.mayBeRetriedLater && l.retryNeedsReceipt(int64(len(list.GetFiles())))
	if filesIdentifyCommit && !forRetry && !l.isResultIncomplete {
		return ""
	}
	return jobReceiptName(l.commitName)
}

func jobReceiptName(commitName string) string { return SuccessFileName + "-" + commitName }

// completionMarkNames returns the empty files that the commit writes after its last change, in that order.
func (l *folderLayout) completionMarkNames(list *workpb.CommitList) (names []string) {
	if receipt := l.commitReceiptName(list); receipt != "" {
		names = append(names, receipt)
	}
	if !l.isResultIncomplete {
		names = append(names, SuccessFileName)
	}
	return names
}

// endsWithSuccessMark reports whether the commit is finished only if the folder has the success mark. In a shared
// folder, another job's incomplete result may have removed the mark since, so only the files of filesProvingCommit
// count there.
func (l *folderLayout) endsWithSuccessMark(list *workpb.CommitList) bool {
	return !l.isResultIncomplete && (!l.mode.sharesFolder() || len(l.filesProvingCommit(list)) == 0)
}

// filesProvingCommit returns the files whose presence identifies this job's commit. To verify that the commit is
// finished, a caller must first find these files, and then the success mark if endsWithSuccessMark says so.
func (l *folderLayout) filesProvingCommit(list *workpb.CommitList) []*workpb.OutputFile {
	if receipt := l.commitReceiptName(list); receipt != "" {
		return []*workpb.OutputFile{{Name: receipt}}
	}
	return list.GetFiles()
}

// notEmptyError returns the failure for a folder that must be empty, but contains the entry.
func (l *folderLayout) notEmptyError(entry string) error {
	if strings.HasPrefix(entry, stagingPrefix) {
		entry += ", the files of a job that still runs or can be retried"
	}
	return processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.OutputNotEmpty.New("folder", l.path, "held", entry))
}

// commitUndoneError returns the failure for a commit whose staging folder another job has taken away.
func (l *folderLayout) commitUndoneError() error {
	return processor.Fatal("another job has undone or replaced the commit to %s: run this job again", l.path)
}

// nameTakenError returns the failure for an existing entry that the job may not replace.
func (l *folderLayout) nameTakenError(name string) error {
	// The retry can't recognize the job's earlier files by their names, so the user must move them away.
	if l.hasFilePerRecord && l.retry.replacesWholeResult {
		return processor.Fatal("this retry writes all files again, because a step combines the records: move the job's files, such as %s, "+
			"out of %s, keep %s-…, and retry", name, l.path, SuccessFileName)
	}
	return processor.Fatal("the output folder %s already holds %s, which this job may not replace: remove it, or choose another folder or name", l.path, name)
}

// containsInputError returns the failure for a job that would overwrite its own input.
func (l *folderLayout) containsInputError(input string) error {
	flag := "--single"
	if len(l.partitionBy) > 0 {
		flag = "the same --partition-by"
	}
	return processor.Fatal("the output folder %s holds %s, which is input: overwriting would remove it; name another folder. "+
		"To compact a folder, write a new one with %s, copy any %s* file into it, and then swap the two", l.path, input, flag, source.BookmarkMarkerPrefix)
}

// assignFinalNames gives the files numbered names, unless they are named after their inputs.
func (l *folderLayout) assignFinalNames(files []*workpb.OutputFile) error {
	names := make(map[string]bool, len(files))
	for i, file := range files {
		if l.namePattern == "" {
			file.Name = filepath.Join(file.GetName(), l.partFileName(i, len(files)))
		}
		if !filepath.IsLocal(file.GetName()) {
			return processor.Fatal("the output file %q of worker %s can't have that name", file.GetName(), file.GetWorker())
		}
		if _, taken := names[file.GetName()]; taken || containsPathOrParent(names, file.GetName()) {
			if l.hasFilePerRecord {
				return processor.Fatal("two records need the name %s: give each its own path, or add a column to --output-name", file.GetName())
			}
			return duplicateNameError(file.GetName(), "one item", "another")
		}
		addResultName(names, file.GetName())
	}
	return nil
}

// resultNames returns a map in which each file's name maps to true, and each parent folder maps to false.
func resultNames(files []*workpb.OutputFile) map[string]bool {
	names := make(map[string]bool, len(files))
	for _, file := range files {
		addResultName(names, file.GetName())
	}
	return names
}

func addResultName(names map[string]bool, name string) {
	names[name] = true
	for folder := filepath.Dir(name); folder != "."; folder = filepath.Dir(folder) {
		names[folder] = false
	}
}

// partFileName returns the name of file i out of n. Sorting the names puts them in the order of i.
func (l *folderLayout) partFileName(i, n int) string {
	owner := cmp.Or(l.bookmarkDraft.GetMarker().GetTag(), l.commitName)
	digits := max(5, len(strconv.Itoa(n-1)))
	return fmt.Sprintf("part-%s-%0*d%s%s", owner, digits, i, l.retryFileSuffix(n), l.extension)
}

// foldersToClear returns the subfolders whose previous files the commit removes, in sorted order. The name "" means the
// whole output folder. The argument aliases is the result of assignPartitionFolders.
func (l *folderLayout) foldersToClear(files []*workpb.OutputFile, aliases []string) []string {
	folders := slices.Clone(aliases)
	if !l.mode.sharesFolder() {
		return []string{""}
	}
	if l.mode == modeOverwritePartitions {
		for _, file := range files {
			folders = append(folders, filepath.Dir(file.GetName())+"/")
		}
	}
	slices.Sort(folders)
	return slices.Compact(folders)
}

// matchesReportedFile reports whether a staged or placed entry matches the kind (file or folder) and the size that the
// worker reported.
func matchesReportedFile(info fs.FileInfo, file *workpb.OutputFile) bool {
	return info.IsDir() == file.GetFolder() && (info.IsDir() || info.Size() == file.GetBytes())
}

// Package source lists the files of a job's source, detects their formats, and reads ranges of them. The coordinator
// decides where batches end, and package textreader parses the text.
//
// Planning calls List to find the files and Sniff to detect their format, and each batch then reads through a Reader.
// The package uses these terms:
//
//   - A fragment is an independently readable unit of the source, usually one file or one member of an archive.
//   - A position is a point in a fragment. Depending on the format, positions count bytes, rows or records, and the
//     fragment's extent is the number of its positions.
//   - A split is a range of positions in one fragment. A batch consists of splits, each of which a step receives as a
//     processor.Part.
//   - A cut is a position at which a batch may end.
//   - An object is a file in a bucket or on a web server.
package source

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// A File is an opened input.
type File = dataroots.File

// Options configure how a source's files are listed, sniffed and read.
type Options struct {
	// Roots confines file access to the worker's data roots. If it is nil, all files are allowed.
	Roots *dataroots.Roots
	// ReadRecords and FetchMessages read the splits that are not in files: those with records, and those with messages.
	// Each is nil unless the source's connector has such splits. See connector.Env.Reader.
	ReadRecords   func(context.Context, ReadRequest) processor.Records
	FetchMessages func(context.Context, ReadRequest) iter.Seq2[processor.FetchedMessages, error]
	// Uploads are the files that the job's client has uploaded. If they include input files, the source reads the
	// uploads instead of the worker's local files.
	Uploads *uploads.JobFiles
	// OnNote receives notes for the job's user. It may be nil.
	OnNote func(*pb.Note)
	// Threads is the number of threads that may work at once; 0 means one per core.
	Threads int
	// IsGrowingInput is true if the input gains files over time, and the caller picks the job's files from the listing.
	// List then accepts any number of files, paths that match no files, and names that are not UTF-8.
	IsGrowingInput bool
	// IncludeUncommitted lets List return files from unfinished commits. This suits a stream, which sees the commit's
	// remaining files in a later listing.
	IncludeUncommitted bool
	// SkipCommitWait makes List fail at once if it finds an unfinished commit, instead of waiting for the commit to end.
	SkipCommitWait bool
	// OnBrokenSymlink is called for each link without a target. If it is nil, such a link makes List fail.
	OnBrokenSymlink func(path string)
	// ListArchivesAsFiles makes List return the archive itself, rather than its members, for a path such as a.zip/*.csv.
	ListArchivesAsFiles bool
	// FlagForbiddingArchives makes List refuse the members of archives, unless it is empty. Its value is the flag that
	// rules them out, for use in the error message.
	FlagForbiddingArchives string
	// KeepsOwnBytes means that the files are passed on unchanged, as to a program, so a byte order mark doesn't cause
	// a conversion to UTF-8.
	KeepsOwnBytes bool
	// PreferLinesFormat keeps Sniff from guessing that a text has a header or JSON documents.
	PreferLinesFormat bool
	// UsesPositionalColumns means that the job uses columns by their numbers, so lines with a delimiter are CSV.
	UsesPositionalColumns bool
	// PreviousRunFormat is the input format that earlier runs of the job used. Sniff uses it instead of guessing
	// between CSV and lines.
	PreviousRunFormat pb.Format
	// PreviousRunSchema has the CSV options and the columns that an incremental job's earlier runs used. It may be nil.
	PreviousRunSchema *workpb.Plan
	// SniffEveryObject makes Sniff open every object, instead of assuming that the objects are like a sample.
	SniffEveryObject bool
	// TableNameForHints is the table name to include when a note suggests a command-line flag. It is empty if the flags
	// need no table name.
	TableNameForHints string
	// RecordStarts caches the record boundaries that readers of the job with the number Job have found. It may be nil.
	RecordStarts *RecordStartCache
	Job          uint64
	// DiskCache caches downloaded bytes that several batches of the same job read. It may be nil.
	DiskCache *BlockDiskCache
	// MaxTempCopyBytes limits the size of temporary copies: a file or table that is copied for a program, or an
	// unpacked archive. Zero means no limit.
	MaxTempCopyBytes int64
	// TempDir is the folder for unpacked copies of archives. If it is empty, the system's temporary folder is
	// used.
	TempDir string
	// TimeZone is the job's time zone, in which times from a database are shown. Empty means UTC.
	TimeZone string
	// ReportedOffsetShift is added to the offsets of records in uncompressed text files. A replay copies a single
	// record into a new file, and uses this field to report the record's original offset.
	ReportedOffsetShift int64

	prefetcher     *objectPrefetcher // nil unless the objects of a batch are read in order
	preopenedFile  File              // if not nil, openFragment returns this file instead of opening one
	expectsRereads bool              // later attempts will read the same bytes
}

// JoinSourceFolder resolves one of a source's paths. A relative path is joined to the source's folder, or to the
// working directory if the source has no folder.
func JoinSourceFolder(src *pb.Source, entry string) string {
	if src.GetFolder() == "" || location.IsAbs(entry) || entry == "" {
		return entry
	}
	folder := src.GetFolder()
	if hasGlobMeta(entry) {
		folder = escapeGlobMeta(folder)
	}
	return strings.TrimSuffix(folder, "/") + "/" + strings.TrimPrefix(entry, "./")
}

// CheckWithinDataRoots returns an error if an entry of a source is outside the data roots. It opens nothing.
func CheckWithinDataRoots(src *pb.Source, in *dataroots.Roots) error {
	for _, entry := range src.GetFiles() {
		entry, _ = location.CutTableParams(entry)
		if err := checkPathWithinRoots(JoinSourceFolder(src, entry), in); err != nil && !isCatalogOrDatabaseURL(entry) {
			return err
		}
	}
	return nil
}

// checkPathWithinRoots checks the path or pattern of an entry against the data roots. The listing shortens a/../b to b
// before it opens anything, so the check does the same. A client refuses a path whose meaning that would change.
func checkPathWithinRoots(path string, in *dataroots.Roots) error {
	// A wildcard may match a link, so `..` after a wildcard stays in the path, and is refused.
	beforeParent := path[:max(strings.LastIndex(path, "/.."), 0)]
	if filepath.IsAbs(path) && !strings.ContainsAny(beforeParent, "*?[{") {
		path = filepath.Clean(path)
	}
	return in.CheckPath(path)
}

// IsPartFile reports whether a file is named like the part files that a job writes into an output folder.
func IsPartFile(path string) bool { return strings.HasPrefix(location.Base(path), "part-") }

// isCatalogOrDatabaseURL reports whether an entry is a table in a catalog or a database. The network rules apply to
// such an entry instead of the data roots. The files of a catalog's table are checked when they are opened.
func isCatalogOrDatabaseURL(entry string) bool {
	return location.IsCatalogTable(entry) || connectorspec.KindForURL(entry) != nil || connectorspec.DriverForURL(entry) != ""
}

// escapeGlobMeta quotes the characters that have a meaning in patterns.
var escapeGlobMeta = strings.NewReplacer(`*`, `\*`, `?`, `\?`, `[`, `\[`, `]`, `\]`, `{`, `\{`, `}`, `\}`, `\`, `\\`).Replace

// hasUploadedInputs reports whether the source's files were uploaded.
func (o Options) hasUploadedInputs() bool { return len(o.Uploads.Inputs()) > 0 }

// LocalPath returns the local path of a source's file, for code that opens the file itself.
func (o Options) LocalPath(path string) (string, error) {
	switch {
	case o.hasUploadedInputs():
		return o.Uploads.FetchLocalCopy(path)
	case o.Roots.AllowsAllLocalPaths():
		return path, nil
	}

	real, err := o.Roots.Real(path)
	if failure := processor.AsIOFailure(err); failure != nil {
		return "", failure
	}
	if err != nil {
		err = processor.InputMissing("%v", err)
	}
	return real, err
}

// isRemote reports whether a fragment is read by network requests. Having a URL as its path is not enough: a
// replay uploads a copy of a record, and keeps the original object's URL as the path.
func (o Options) isRemote(f *workpb.Fragment) bool {
	return f.GetMember() == nil && (IsRemoteObject(f) && !o.Uploads.HasPath(f.GetPath()) || isOnSSHClient(f, o.Roots))
}

// isOnSSHClient reports whether a fragment's file must be fetched from the user's machine. That is the case on a host
// of `run --ssh`.
func isOnSSHClient(f *workpb.Fragment, in *dataroots.Roots) bool {
	return in.Origin() != nil && f.GetPath() != "" && !IsRemoteObject(f)
}

// sshClientObject returns the planned version of a file on the user's machine; see isOnSSHClient.
func sshClientObject(f *workpb.Fragment) bucket.Object {
	file := bucket.Object{
		Key: f.GetPath(), Size: physicalEndOffset(f), Version: FileVersion(f),
		ModifiedAt: time.Unix(0, f.GetModifiedUnixNanos()),
	}
	// Use a single number as the version, which tells the user's machine that the file is allowed to grow.
	if f.GetSection() != nil {
		file.Version = fmt.Sprint(f.GetSection().GetEnds())
	}
	return file
}

// openFragment opens a fragment's file. The context must last until the file is closed.
func (o Options) openFragment(ctx context.Context, f *workpb.Fragment) (File, error) {
	if o.preopenedFile != nil {
		return o.preopenedFile, nil
	}
	file, err := o.openPhysicalFile(ctx, f)
	if err == nil && f.GetSection() != nil && !jobspec.IsCompressed(f.GetCompression()) {
		file = sectionFile{file, f}
	}
	return file, err
}

// openPhysicalFile is like openFragment, but ignores the fragment's section.
func (o Options) openPhysicalFile(ctx context.Context, f *workpb.Fragment) (File, error) {
	switch {
	case f.GetMember() != nil:
		return openMember(ctx, f, o)
	case o.isRemote(f):
		return openObject(ctx, f, o)
	case o.hasUploadedInputs():
		return o.Uploads.Open(f.GetPath())
	}

	file, err := o.Roots.OpenReaderAt(f.GetPath())
	if err != nil {
		return nil, RecordIOError(ctx, err)
	}
	return WithIOErrorRecording(ctx, file), nil
}

// InputError is an error in a job's source that the user can correct.
type InputError struct {
	error
	Kind InputErrorKind
}

// InputErrorKind classifies an InputError. Some kinds depend on the worker, and may not occur on another worker.
type InputErrorKind int

// The kinds of InputError.
const (
	// InvalidInput is a file that can't be read, or that doesn't fit the others.
	InvalidInput InputErrorKind = iota
	// NoMatchingFiles is a pattern or path that names nothing on this worker.
	NoMatchingFiles
	// OutsideDataRoots is a path that this worker does not serve.
	OutsideDataRoots
)

// InputErrorf returns an InputError of the kind InvalidInput.
func InputErrorf(format string, args ...any) error {
	return &InputError{fmt.Errorf(format, args...), InvalidInput}
}

// MaySucceedOnOtherWorker reports whether another worker, which sees other files, might not have the problem.
func (e *InputError) MaySucceedOnOtherWorker() bool {
	return e.Kind != InvalidInput || errors.Is(e, fs.ErrNotExist)
}

// Unwrap returns the cause.
func (e *InputError) Unwrap() error { return e.error }

// MaxRecordBytes returns the length of the longest record that a source may have.
func MaxRecordBytes(src *pb.Source) int64 {
	if src != nil && src.MaxRecordBytes != nil {
		return src.GetMaxRecordBytes()
	}
	if f := src.GetFormat(); f == pb.Format_FORMAT_FILES || f == pb.Format_FORMAT_WEBDATASET {
		return jobspec.DefaultMaxWholeFileBytes
	}
	return jobspec.DefaultMaxRecordBytes
}

// ForEachFragment calls f concurrently with the index of each fragment; see Options.runInParallel. For objects it uses
// many threads, regardless of the number of cores.
func (o Options) ForEachFragment(ctx context.Context, fragments []*workpb.Fragment, f func(i int) error) error {
	return o.withThreadCountFor(fragments).runInParallel(ctx, len(fragments), f)
}

// withThreadCountFor returns options with many threads if any fragment is remote, because requests mostly wait.
func (o Options) withThreadCountFor(fragments []*workpb.Fragment) Options {
	if slices.ContainsFunc(fragments, func(f *workpb.Fragment) bool { return o.isRemote(ContainingFile(f)) }) {
		o.Threads = bucket.DefaultConcurrency
	}
	return o
}

// runInParallel calls f(i) for i from 0 to n-1, on several threads. It stops after an error. If several calls fail, it
// returns the error of the smallest i.
func (o Options) runInParallel(ctx context.Context, n int, f func(i int) error) error {
	var next atomic.Int64
	var threads sync.WaitGroup
	errs := make([]error, n)
	for range min(n, cmp.Or(o.Threads, runtime.GOMAXPROCS(0))) {
		threads.Go(func() {
			for i := int(next.Add(1)) - 1; i < n && ctx.Err() == nil; i = int(next.Add(1)) - 1 {
				errs[i] = f(i)
				if errs[i] != nil {
					next.Store(int64(n)) // keep all threads from starting further calls
				}
			}
		})
	}

	threads.Wait()
	return cmp.Or(cmp.Or(errs...), ctx.Err())
}

// TotalBytes returns the size of a source's files, in bytes.
func TotalBytes(fragments []*workpb.Fragment) (bytes int64) {
	for _, f := range fragments {
		bytes += f.GetSizeBytes()
	}
	return bytes
}

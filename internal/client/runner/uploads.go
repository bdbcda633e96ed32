package runner

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
	"github.com/millrace/millrace/internal/engine/processors/python/pyimports"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/infer"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A job whose files the workers can't reach uploads them in two phases. The submission first declares the files, which
// collectUploads has listed: input, tables, programs and Python modules. The job then waits until uploadFiles has sent
// their content. If the second phase fails, the client cancels the job, so that it doesn't keep waiting.

const (
	// cancelTimeout limits the time for cancelling a job whose upload has failed.
	cancelTimeout = 5 * time.Second
	// maxCancelReasonBytes limits the length of the cancellation reason after a failed upload.
	maxCancelReasonBytes = 1_000
)

// submitWithUploads submits the job and uploads the given files. If the upload fails, the job is
// cancelled. The given folder holds the temporary copies of pipes.
func (r *jobRun) submitWithUploads(ctx context.Context, s Submission, files []*pb.Upload, folder string) (err error) {
	declared := files
	if s.IdempotencyKey != "" {
		if declared, err = r.assignContentBasedPaths(files, folder); err != nil {
			return err
		}
	}

	// After an interruption, give the submission time to finish. Cancelling the job needs the job ID
	// from the response.
	submitCtx, stop := withGracePeriod(ctx, cancelTimeout)
	defer stop()
	if err := r.submitToCluster(submitCtx, s, declared); err != nil {
		return err
	}
	return r.uploadOrCancel(ctx, files)
}

// uploadOrCancel uploads the files if the job is waiting for them. If the upload fails, it cancels the job.
func (r *jobRun) uploadOrCancel(ctx context.Context, files []*pb.Upload) (err error) {
	if !r.latestJobStatus.Load().GetUploading() {
		return nil
	}
	if err = preferInterruptCause(ctx, r.uploadFiles(ctx, files)); err == nil {
		return nil
	}

	reason := err.Error()
	if ctx.Err() == nil {
		reason = "the client could not upload its files: " + reason
	}
	cancelCtx, cancel := context.WithTimeout(context.Background(), cancelTimeout)
	defer cancel()
	r.cancelJob(cancelCtx, protocol.Truncate(reason, maxCancelReasonBytes))
	return err
}

// withGracePeriod returns a context that outlives ctx by the given grace period.
func withGracePeriod(ctx context.Context, grace time.Duration) (context.Context, func()) {
	longer, cancel := context.WithCancelCause(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, func() { time.AfterFunc(grace, func() { cancel(context.Cause(ctx)) }) })
	return longer, func() { stop(); cancel(nil) }
}

// uploadFiles sends files to the cluster for the submitted job, and emits progress events.
func (r *jobRun) uploadFiles(ctx context.Context, files []*pb.Upload) error {
	var sent atomic.Int64
	total := totalUploadBytes(files)
	defer r.startActivityEvents(func() *pb.Activity {
		return &pb.Activity{Kind: pb.ActivityKind_ACTIVITY_KIND_UPLOADING, BytesDone: sent.Load(), BytesTotal: total}
	})()
	return r.client.Upload(ctx, r.latestJobStatus.Load().GetId(), files, func(n int64) { sent.Add(n) })
}

// totalUploadBytes returns the number of bytes to send. A file that is listed twice is sent once.
func totalUploadBytes(files []*pb.Upload) (total int64) {
	for _, f := range files {
		if f.GetSameAs() == 0 {
			total += f.GetSizeBytes()
		}
	}
	return total
}

// assignContentBasedPaths returns the list of uploads with paths that are the same in every run, and changes
// r.spec to use these paths.
//
// The coordinator accepts a repeated idempotency key only for an identical submission. But the temporary
// copy of a pipe has a random path and a new modification time in every run. So
// each copy is listed without a time, and under a path made from the hash of its content.
func (r *jobRun) assignContentBasedPaths(files []*pb.Upload, folder string) ([]*pb.Upload, error) {
	declared := slices.Clone(files)
	for i, file := range files {
		copyPath := source.PipeCopyPath(folder, file.GetName())
		name, isCopy := r.inputNamesByCopyPath[copyPath]
		if !isCopy {
			continue
		}

		// Only a real copy needs a new path. A link to the user's file is already listed under that
		// file's stable path.
		if file.GetPath() == copyPath {
			sum, err := hashFile(copyPath)
			if err != nil {
				return nil, err
			}
			stable := proto.CloneOf(file)
			stable.Path = source.PipeCopyPath(fmt.Sprintf("/%x", sum), file.GetName())
			stable.Sha256 = sum
			stable.ModifiedUnixNanos = 0
			declared[i] = stable
			r.inputNamesByCopyPath[stable.GetPath()] = name
		}
		replaceInputPath(r.spec, copyPath, declared[i].GetPath())
	}
	return declared, nil
}

func hashFile(path string) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	sum := sha256.New()
	_, err = io.Copy(sum, file)
	return sum.Sum(nil), err
}

// uploadList collects the local files to upload with a job.
type uploadList struct {
	prefixes            source.Prefixes // the part of each growing file that is sent
	workDir             string
	files               []*pb.Upload
	positionsByRealPath map[string]uint32 // maps a path (symbolic links resolved) to its position in files, from 1
	listedProgramFiles  map[string]bool   // the program files that are already listed, by path relative to workDir

	pythonFileSelection pyimports.FileSelector
}

func newUploadList(workDir string) *uploadList {
	return &uploadList{
		workDir: workDir, positionsByRealPath: map[string]uint32{}, listedProgramFiles: map[string]bool{},
		pythonFileSelection: pyimports.FileSelector{PythonPath: pythonPath()},
	}
}

// collectUploads lists the local files to upload with a job: its input files, tables and programs. The optional
// arguments are additional files that the programs need.
func (r *jobRun) collectUploads(ctx context.Context, spec *pb.JobSpec, extraPaths ...string) ([]*pb.Upload, error) {
	workDir, err := os.Getwd()
	if err != nil {
		return nil, err
	}
	u := newUploadList(workDir)
	listing := source.Options{OnNote: r.emitAsNotice, ListArchivesAsFiles: true}

	if local := withoutURLs(spec.GetSource()); len(local.GetFiles()) > 0 {
		if spec.GetIncremental() {
			awaitUnterminatedFiles(ctx, local)
		}
		inputs, err := source.List(ctx, local, listing)
		if tableErr := checkNotLakehouseTable(ctx, local, inputs); tableErr != nil { // takes precedence over the listing's error
			return nil, invalidRequestf("%v", tableErr)
		}
		if err != nil {
			return nil, invalidRequestf("%v", err)
		}
		if err := u.pinInputPrefixes(ctx, spec, inputs, listing); err != nil {
			return nil, invalidRequestf("%v", err)
		}
		for _, file := range u.listingToUploads(local, inputs) {
			u.add(file)
		}
	}

	if !drivers.DuckDB.IsLinked() && !jobspec.HasInput(spec) && len(spec.GetTables()) == 0 {
		return nil, invalidRequestf("this build has no SQL, so --upload can't find the files that a query names: give them as the input, or with --table NAME=FILE")
	}
	// A stream can't use uploaded tables, because it reloads each table when the table changes.
	if spec.GetFollow() == nil {
		if err := u.addTables(ctx, catalog.JobTables(ctx, spec), listing); err != nil {
			return nil, err
		}
	}

	// Add the files that the user has named first, because they affect which files of Python packages are selected.
	for _, path := range extraPaths {
		if err := walkFiles(path, u.addProgramFile); err != nil {
			return nil, invalidRequestf("--upload-file: %v", err)
		}
	}
	var named []string
	for _, file := range u.files {
		if file.GetProgram() {
			u.pythonFileSelection.MarkAlwaysSent(file.GetPath())
			named = append(named, file.GetPath())
		}
	}

	for _, stage := range jobspec.FlattenedStages(spec) {
		if err := u.addStageFiles(stage); err != nil {
			return nil, err
		}
	}
	if err := u.addPythonModules(r.spec, named); err != nil {
		return nil, err
	}
	err = u.addPythonAttachments(r.spec)
	r.warnOfOmittedPackageFiles(&u.pythonFileSelection)
	return u.files, err
}

// awaitUnterminatedFiles waits until the text files that lack their last newline would count as finished. A worker
// can't wait for that, because it has only a copy. The caller's listing reports any error.
func awaitUnterminatedFiles(ctx context.Context, src *pb.Source) {
	files, _ := source.List(ctx, src, source.Options{ListArchivesAsFiles: true})
	var longest time.Duration
	for _, f := range files {
		left := protocol.InputFileQuietPeriod - max(time.Since(time.Unix(0, f.GetModifiedUnixNanos())), 0)
		if left > longest && formats.Lookup(source.FormatByExtension(f.GetPath())).IsText && lacksTrailingNewline(f) {
			longest = left
		}
	}

	_ = sleep.For(ctx, longest)
}

// lacksTrailingNewline reports whether a local file is uncompressed, and ends in the middle of a line.
func lacksTrailingNewline(f *workpb.Fragment) bool {
	if _, plain := jobspec.CutCompressionSuffix(f.GetPath()); plain != f.GetPath() {
		return false
	}
	file, err := os.Open(f.GetPath())
	if err != nil {
		return false
	}
	defer file.Close()
	var last [1]byte
	_, err = file.ReadAt(last[:], f.GetSizeBytes()-1)
	return err == nil && last[0] != '\n'
}

// withoutURLs returns a copy of a source without its URLs. URLs need no upload, because workers read them
// directly.
func withoutURLs(src *pb.Source) *pb.Source {
	local := proto.CloneOf(cmp.Or(src, &pb.Source{}))
	local.Files = slices.DeleteFunc(local.Files, func(entry string) bool { return location.IsURL(absolutePath(src.GetFolder(), entry)) })
	return local
}

// pinInputPrefixes lets the job's text files grow until they have been sent. A worker has only a copy, and can't tell
// that a file is being written, so the client must leave out an unfinished record.
func (u *uploadList) pinInputPrefixes(ctx context.Context, spec *pb.JobSpec, files []*workpb.Fragment, o source.Options) error {
	switch {
	case spec.GetSource().GetFormat() == pb.Format_FORMAT_FILES: // growth would change the file's only record
		return nil
	case spec.GetIncremental(): // the worker leaves an unfinished record for the next run
		_, err := u.prefixes.Pin(ctx, files, nil, o)
		return err
	}
	return infer.PinPrefixes(ctx, &u.prefixes, spec.GetSource(), files, o)
}

// listingToUploads returns the uploads for the files of a source that was listed successfully. An entry without files
// is a folder that holds an empty result, which its _SUCCESS file represents.
func (u *uploadList) listingToUploads(src *pb.Source, files []*workpb.Fragment) (list []*pb.Upload) {
	for _, f := range files {
		list = append(list, u.fragmentToUpload(f))
	}

	for _, entry := range source.EntriesWithoutUploads(src, list) {
		path := filepath.Join(absolutePath(u.workDir, absolutePath(src.GetFolder(), entry)), source.SuccessFileName)
		if info, err := os.Stat(path); err == nil { // otherwise the workers report that the folder is missing
			list = append(list, &pb.Upload{
				Path: path, Name: source.EmptyResultUploadName, SizeBytes: info.Size(), ModifiedUnixNanos: info.ModTime().UnixNano(),
			})
		}
	}
	return list
}

func (u *uploadList) fragmentToUpload(f *workpb.Fragment) *pb.Upload {
	file := &pb.Upload{Path: f.GetPath(), Name: f.GetName(), SizeBytes: f.GetSizeBytes(), ModifiedUnixNanos: f.GetModifiedUnixNanos()}
	if f.GetSection() != nil {
		sum := sha256.Sum256(u.prefixes.Tail(f))
		file.TailSha256 = sum[:]
	}
	return file
}

// add appends a file to the list. If the same file is already listed under another name, add sets
// file.SameAs, so that the content is sent only once.
func (u *uploadList) add(file *pb.Upload) {
	resolved, err := filepath.EvalSymlinks(file.GetPath())
	if err != nil {
		resolved = file.GetPath()
	}
	file.SameAs = u.positionsByRealPath[resolved]
	if file.SameAs == 0 {
		u.positionsByRealPath[resolved] = uint32(len(u.files) + 1)
	}
	u.files = append(u.files, file)
}

// addTables adds the files of the tables that exist on this machine. It skips other tables, because
// their files may exist on the workers.
func (u *uploadList) addTables(ctx context.Context, tables []*workpb.Table, listing source.Options) error {
	for _, table := range tables {
		// Ignore most errors. If the workers lack the table too, the job fails and reports the missing
		// table.
		files, err := source.List(ctx, withoutURLs(table.GetSource()), listing)
		if errors.Is(err, source.ErrUnfinishedCommit) {
			return invalidRequestf("the table %s: %v", table.GetName(), err)
		}
		if err := checkNotLakehouseTable(ctx, withoutURLs(table.GetSource()), files); err != nil {
			return invalidRequestf("the table %s: %v", table.GetName(), err)
		}

		if err := infer.PinPrefixes(ctx, &u.prefixes, table.GetSource(), files, listing); err != nil {
			return invalidRequestf("the table %s: %v", table.GetName(), err)
		}

		if err != nil {
			continue
		}
		for _, file := range u.listingToUploads(withoutURLs(table.GetSource()), files) {
			file.Table = true
			file.TableName = table.GetName()
			u.add(file)
		}
	}
	return nil
}

// checkNotLakehouseTable returns an error if a Parquet or Avro file to upload belongs to a Delta, Hudi or Iceberg
// table. The workers can't detect this, because they get only the data files.
func checkNotLakehouseTable(ctx context.Context, src *pb.Source, files []*workpb.Fragment) error {
	opened, _, _ := connector.Env{}.OpenSource(ctx, src)
	if table, ok := opened.(connector.LakehouseSource); ok {
		return fmt.Errorf("%s: is %s, which --upload can't send: put it in a bucket or in the workers' data roots", opened.Traits().DisplayName, formats.Lookup(table.Format()).DisplayName)
	}

	dataFiles := slices.DeleteFunc(slices.Clone(files), func(f *workpb.Fragment) bool {
		return !source.IsLakeFileFormat(cmp.Or(src.GetFormat(), source.FormatByExtension(f.GetPath())))
	})
	return source.CheckNotInLakeTable(src, dataFiles, nil)
}

// addStageFiles adds the files that a stage's program or function needs. If it adds a Python function's file, it
// changes the stage to name that file relative to the working directory.
func (u *uploadList) addStageFiles(stage *pb.Stage) error {
	files := selectStageFiles(&u.pythonFileSelection, stage, nil).uploadPaths
	words := commandWords(stage)
	for _, module := range pythonMainModules(words) {
		files = append(files, u.pythonFileSelection.MainModuleFiles(module)...)
	}

	if path, function, ok := jobspec.ParsePythonReference(stage.GetPython()); ok {
		if isGeneratedPythonStage(stage) || len(files) <= 1 && len(u.listedProgramFiles) == 0 {
			return nil // nothing to upload: the spec already contains the Python file's text
		}
		relative, err := filepath.Rel(u.workDir, path)
		if err != nil {
			return err
		}
		stage.Processor = &pb.Stage_Python{Python: relative + ":" + function}
	}
	return u.addSelectedFiles(files, words)
}

// addWithImports adds a program's file to the list. For a Python file, it also adds the local modules that the
// file imports. The argument isScript means that a command may pass the file to Python.
func (u *uploadList) addWithImports(path string, isScript bool) error {
	var scripts []string
	if isScript {
		scripts = []string{path}
	}
	return u.addSelectedFiles(append(u.pythonFileSelection.LocalImports(path), path), scripts)
}

// addSelectedFiles adds program files, and places the relocated modules among them ahead of the worker's installed
// ones. Python searches a script's folder first, so the imports of the given scripts go there. For a function or for
// `python -m`, they go into the working directory.
func (u *uploadList) addSelectedFiles(files, scripts []string) error {
	modules := u.pythonFileSelection.TakeRelocatedModules()
	for _, file := range files {
		path := absolutePath(u.workDir, file)
		isRelocated := slices.ContainsFunc(modules, func(m pyimports.RelocatedModule) bool {
			return m.Script != file && slices.Contains(m.Files, path)
		})
		if _, err := u.programFileName(path); err != nil && isRelocated {
			continue
		}
		if err := u.addProgramFile(file); err != nil {
			return err
		}
	}

	for _, module := range modules {
		folder := "."
		if slices.Contains(scripts, module.Script) {
			script, err := u.programFileName(absolutePath(u.workDir, module.Script))
			if err != nil {
				return err
			}
			folder = filepath.Dir(script)
		}
		for _, path := range module.Files {
			if err := u.addProgramFileAs(filepath.Join(folder, strings.TrimPrefix(path, module.Root)), path); err != nil {
				return err
			}
		}
	}
	return nil
}

// walkFiles visits a file, or all files below a folder. It follows symbolic links, because caches of machine
// learning models use them.
func walkFiles(path string, visit func(string) error) error {
	switch info, err := os.Stat(path); {
	case err != nil:
		return err
	case info.Mode().IsRegular():
		return visit(path)
	case !info.IsDir():
		return fmt.Errorf("%s is neither a file nor a folder", path)
	}

	entries, err := os.ReadDir(path)
	if err != nil {
		return err
	}
	for _, entry := range entries {
		if err := walkFiles(filepath.Join(path, entry.Name()), visit); err != nil {
			return err
		}
	}
	return nil
}

func (u *uploadList) addProgramFile(path string) error {
	path = absolutePath(u.workDir, path)
	name, err := u.programFileName(path)
	if err != nil {
		return err
	}
	return u.addProgramFileAs(name, path)
}

// programFileName makes an absolute path relative to the working directory, which must contain it.
func (u *uploadList) programFileName(path string) (string, error) {
	name, err := filepath.Rel(u.workDir, path)
	if err != nil || !filepath.IsLocal(name) {
		return "", invalidRequestf("can't upload %s, because it is outside the working directory: run the command from a folder that contains it", path)
	}
	return name, nil
}

func (u *uploadList) addProgramFileAs(name, path string) error {
	if u.listedProgramFiles[name] {
		return nil
	}
	u.listedProgramFiles[name] = true

	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	u.add(&pb.Upload{Path: path, Name: name, SizeBytes: info.Size(), ModifiedUnixNanos: info.ModTime().UnixNano(), Program: true})
	return nil
}

package sink

import (
	"archive/tar"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// This file writes outputs that are named after their items by a pattern, such as {stem}.png. Normally they are staged
// and committed like numbered files. However, a job that skips existing outputs publishes each file as soon as it is
// written, so that a later run can skip it. No commit can then detect two items with the same name, so each item first
// reserves its name in the staging folder, unless the planner has already checked all names.
//
// An output may have companions, which are files whose names extend its own, such as the index a.bam.bai. They are
// published before the output, so that an output that a later run skips is always complete.

// namedFileStager is a stager for a job that names each output file after its item, such as an input file.
type namedFileStager interface {
	fileStager
	// stageFromSandbox stages a file or a folder that a program has made.
	stageFromSandbox(from *sandboxdir.Folder, name, as string) (copiedEntry, error)
	// reserveName reports whether name exists in the output folder. Unless item is empty, it first reserves the name
	// for that item, and fails if another item of the job has reserved it.
	reserveName(name, item string) (exists bool, _ error)
	// reserveCompanionName is like reserveName, but tries to ignore a file that an earlier attempt at the item has left.
	reserveCompanionName(name, item string) (exists bool, _ error)
	// publish moves a staged file to its final name at once, unless the name is taken.
	publish(file *workpb.OutputFile) error
}

// namedFileWriter is the AttemptWriter for a job whose output files are named by a pattern. Each namedFileWriter writes
// the file of one item.
type namedFileWriter struct {
	*fileWriter
	stager namedFileStager
}

// beginAttempt starts an attempt's output. It returns processor.ErrItemSkipped if the output file exists and the job
// skips existing files.
func (l *folderLayout) beginAttempt(staging namedFileStager, worker, attempt string, splits []*workpb.Split) (AttemptWriter, error) {
	files := l.newFileWriter(staging, worker, attempt)
	switch w := (namedFileWriter{files, staging}); {
	case l.namePattern == "", l.hasFilePerRecord:
		return files, nil
	case l.hasFilePerInvocation:
		return w, nil
	case len(splits) != 1:
		return nil, processor.Fatal("can't name an output file after its input, because the batch contains %d inputs", len(splits))
	default:
		return w, w.ClaimName(nil, PlaceholderValues(splits[0].GetSource(), int(splits[0].GetFragment()), l.inputFolder))
	}
}

// ClaimName implements processor.NamedOutput.
func (w namedFileWriter) ClaimName(names placeholder.ColumnNames, values placeholder.Values) error {
	layout := w.layout
	item := values.FormatItem()
	w.currentFile.Name = names.ExpandOutputName(layout.namePattern, values)
	patternErr := CheckNamePattern(layout.namePattern, placeholder.ItemSchema{Columns: names})
	nameErr := checkOutputName(w.currentFile.GetName(), item)
	if err := cmp.Or(patternErr, nameErr); err != nil {
		return err
	}
	if !layout.publishesFileEarly(w.currentFile.GetName()) {
		return nil
	}

	// If the planner has already checked that all names differ, the name need not be reserved.
	if !layout.mustReserveNames {
		item = ""
	}
	exists, err := w.stager.reserveName(w.currentFile.GetName(), item)
	if exists {
		return processor.ErrItemSkipped
	}
	if location.IsURL(layout.path) { // an object appears whole or not at all, so it needs no staging
		w.currentFile.Aside = w.currentFile.GetName()
	}
	return err
}

// Path implements processor.NamedOutput.
func (w namedFileWriter) Path() string { return location.Join(w.layout.path, w.currentFile.GetName()) }

// CopyFrom implements processor.NamedOutput.
func (w namedFileWriter) CopyFrom(from *sandboxdir.Folder, name string, companions []string) error {
	output := w.currentFile
	for i, companion := range companions {
		file := &workpb.OutputFile{
			Aside:  fmt.Sprintf("%s.%d", w.attemptName, i+1),
			Name:   output.GetName() + strings.TrimPrefix(companion, name),
			Worker: output.GetWorker(),
		}
		if err := w.claimCompanionName(file); err != nil {
			return err
		}
		if err := w.stageEntry(from, companion, file); err != nil {
			return err
		}
	}
	return w.stageEntry(from, name, output)
}

// claimCompanionName is like ClaimName, for a companion of the current file. It fails if a file that is published early
// already exists, because that stale file would pass for the companion of the new output.
func (w namedFileWriter) claimCompanionName(file *workpb.OutputFile) error {
	output := w.currentFile.GetName()
	if err := checkOutputName(file.GetName(), output); err != nil || !w.layout.publishesFileEarly(output) {
		return err
	}
	if location.IsURL(w.layout.path) {
		file.Aside = file.GetName()
	}

	exists, err := w.stager.reserveCompanionName(file.GetName(), output)
	if err != nil || !exists {
		return err
	}
	// A concurrent attempt may have published both files, in which case this attempt's copies are dropped.
	if hasOutput, err := w.stager.reserveName(output, ""); err != nil || hasOutput {
		return err
	}
	return w.layout.nameTakenError(file.GetName())
}

func (w namedFileWriter) stageEntry(from *sandboxdir.Folder, name string, file *workpb.OutputFile) error {
	w.createdFiles = append(w.createdFiles, file)
	taken, err := w.stager.stageFromSandbox(from, name, file.GetAside())
	file.Folder = taken.isFolder
	file.Bytes = taken.totalBytes
	return err
}

// Finish implements AttemptWriter. An empty output gets a file too.
func (w namedFileWriter) Finish() (*workpb.Output, error) {
	if len(w.createdFiles) == 0 {
		if err := w.ensureFileOpen(nil); err != nil {
			return nil, err
		}
	}
	out, err := w.fileWriter.Finish()
	if err != nil || !w.layout.publishesFileEarly(w.currentFile.GetName()) {
		return out, err
	}
	for _, file := range w.createdFiles {
		if err := w.stager.publish(file); err != nil {
			return out, err
		}
	}
	return out, nil
}

// reservedNamesDirName is the entry in the staging folder that records the output names that items have reserved. On a
// file system, a job may publish files before its commit only if this entry exists.
const reservedNamesDirName = "claims"

// sha256Hex returns a hash of a file name or an item. The hash is maxControlObjectBytes long.
func sha256Hex(text string) string { return fmt.Sprintf("%x", sha256.Sum256([]byte(text))) }

func nameReservedError(name, item string) error {
	return duplicateNameError(name, "an earlier item", item)
}

// diskNamedStager is the namedFileStager of a DiskFolder.
type diskNamedStager struct {
	*diskStager
	output *DiskFolder
}

// newStager finds the job's staging folder and returns a stager for it. It fails if this process can't see the
// folder.
func (f *DiskFolder) newStager() (diskNamedStager, error) {
	staging, err := f.findStaging()
	return diskNamedStager{&diskStager{fsys: f.fsys, stagingDir: staging}, f}, err
}

func (d diskNamedStager) stageFromSandbox(from *sandboxdir.Folder, name, as string) (copiedEntry, error) {
	return walkAsTarEntries(from, name, func(h *tar.Header, content io.Reader) error { return d.stageTarEntry(as, h, content) })
}

// checkMayPublish fails unless the job may publish a file under the given name. The name may come from an untrusted
// host of `run --ssh`.
func (d diskNamedStager) checkMayPublish(name string) error {
	if checkOutputName(name, "") != nil || !isCleanLocalPath(name) || !d.output.exists(filepath.Join(d.stagingDir, reservedNamesDirName)) {
		return d.output.forgedCommitError(name)
	}
	return d.output.checkParentsAreFolders(name, map[string]bool{})
}

func (d diskNamedStager) reserveName(name, item string) (bool, error) {
	if err := d.checkMayPublish(name); err != nil {
		return false, err
	}

	// Each owner creates a subfolder in the reservation of a path, so a second subfolder means a conflict. The item
	// owns its name, and all parent folders have the owner "folder". Thus items can share parents, but one item's name
	// can't be the parent of another's.
	for part, owner := name, sha256Hex(item); item != "" && part != "."; part, owner = filepath.Dir(part), "folder" {
		claims := filepath.Join(d.stagingDir, reservedNamesDirName, sha256Hex(part))
		if err := d.fsys.MkdirAll(filepath.Join(claims, owner)); err != nil {
			return false, err
		}
		if items, err := d.fsys.ReadDir(claims); err != nil || len(items) > 1 {
			return false, cmp.Or(err, nameReservedError(part, item))
		}
	}
	return d.output.exists(filepath.Join(d.output.path, name)), nil
}

func (d diskNamedStager) reserveCompanionName(name, item string) (bool, error) {
	return d.reserveName(name, item)
}

func (d diskNamedStager) publish(file *workpb.OutputFile) error {
	staged := filepath.Join(d.stagingDir, file.GetAside())
	final := filepath.Join(d.output.path, file.GetName())
	if err := d.checkMayPublish(file.GetName()); err != nil {
		return err
	}
	err := d.fsys.MkdirAll(filepath.Dir(final))
	if err == nil && !d.output.exists(final) {
		err = ignoreErrExist(d.fsys.Rename(staged, final))
	}
	removeErr := d.fsys.RemoveAll(staged)
	syncErr := d.output.syncDir(filepath.Dir(final))
	return cmp.Or(err, removeErr, syncErr)
}

// bucketNamedStager is the namedFileStager of a bucket.
type bucketNamedStager struct {
	*bucketStager
	output *bucketFolder
}

func (f *bucketFolder) newStager(ctx context.Context, splits []*workpb.Split) bucketNamedStager {
	if f.publishesBatchEarly(splits) {
		return bucketNamedStager{newBucketStager(ctx, firstWriteWinsBucket{f.bucket}, f.keyPrefix), f}
	}
	return bucketNamedStager{newBucketStager(ctx, f.bucket, f.stagedKey("")), f}
}

// firstWriteWinsBucket wraps a bucket so that creating an object that already exists is not an error. The first
// attempt's object is kept.
type firstWriteWinsBucket struct{ bucket.Bucket }

func (b firstWriteWinsBucket) Create(ctx context.Context, key string, content io.Reader) error {
	err := b.Bucket.Create(ctx, key, content)
	if errors.Is(err, fs.ErrExist) {
		_, err = io.Copy(io.Discard, content)
	}
	return err
}

func (b bucketNamedStager) stageFromSandbox(from *sandboxdir.Folder, name, as string) (copiedEntry, error) {
	b.pendingUploads.Wait() // the upload may publish the output, so its companions must have arrived
	return walkAsTarEntries(from, name, func(h *tar.Header, content io.Reader) error {
		if h.Typeflag == tar.TypeDir {
			return processor.Fatal(FolderInBucketMessage)
		}
		if err := b.createFile(as); err != nil {
			return err
		}
		if _, err := io.CopyN(b, content, h.Size); err != nil {
			return err
		}
		_, err := b.endFile()
		return err
	})
}

// FolderInBucketMessage is the error text used when a program creates a folder at {out} and the output is in a bucket.
// A bucket can't make a whole folder appear atomically.
const FolderInBucketMessage = "{out} is a folder, but a bucket takes one file for each item: pack it with tar, or write to a local folder"

func (b bucketNamedStager) reserveName(name, item string) (bool, error) {
	if item != "" {
		reservation := path.Join(reservedNamesDirName, sha256Hex(name))
		if owner, err := b.output.createOrReadStaged(b.ctx, reservation, sha256Hex(item)); err != nil || owner != sha256Hex(item) {
			return false, cmp.Or(err, nameReservedError(name, item))
		}
	}
	return b.output.objectExists(b.ctx, name)
}

// reserveCompanionName records what the item's first attempt has found. Uploading the output can take minutes, and if
// the worker is lost meanwhile, the next attempt must not mistake the companion for a stale file.
func (b bucketNamedStager) reserveCompanionName(name, item string) (bool, error) {
	exists, err := b.reserveName(name, item)
	if err != nil {
		return false, err
	}
	found, err := b.output.createOrReadStaged(b.ctx, path.Join(reservedNamesDirName, sha256Hex(name)+".existed"), strconv.FormatBool(exists))
	return exists && found == "true", err
}

// publish has nothing to do, because the object was uploaded under its final name.
func (bucketNamedStager) publish(*workpb.OutputFile) error { return nil }

// skipExistingFolder is the StagedTarget for a job that skips existing outputs. Such a job puts each file in place as
// soon as it is written, before the commit. The commit writes no success mark, because several jobs may have
// contributed to the folder.
type skipExistingFolder struct{ OutputFolder }

// PlanCommit implements StagedTarget.
func (skipExistingFolder) PlanCommit(context.Context, []*workpb.OutputFile) (*workpb.CommitList, error) {
	return &workpb.CommitList{}, nil
}

// ApplyCommit implements StagedTarget.
func (f skipExistingFolder) ApplyCommit(ctx context.Context, _ *workpb.CommitList) error {
	return f.Discard(ctx)
}

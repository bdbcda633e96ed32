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

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sandboxdir"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// namedStager is a stager for a job that names each output file after its item, such as an input file.
type namedStager interface {
	stager
	// take stages a file or a folder that a program has made.
	take(from *sandboxdir.Folder, name, as string) (copied, error)
	// claim reports whether name exists in the output folder. Unless item is empty, it first reserves the name for
	// that item, and fails if another item of the job has reserved it.
	claim(name, item string) (exists bool, _ error)
	// publish moves a staged file to its final name at once, unless the name is taken.
	publish(file *workpb.OutputFile) error
}

// namedWriter is the Writer for a job whose output files are named by a pattern. Each namedWriter writes the file
// of one item.
type namedWriter struct {
	*fileWriter
	staging namedStager
}

// begin starts an attempt's output. It returns processor.ErrNothingToDo if the output file exists and the job
// skips existing files.
func (f *layout) begin(staging namedStager, worker, attempt string, splits []*workpb.Split) (Writer, error) {
	files := f.newWriter(staging, worker, attempt)
	switch w := (namedWriter{files, staging}); {
	case f.pattern == "", f.perRecord:
		return files, nil
	case f.namesInvocations:
		return w, nil
	case len(splits) != 1:
		return nil, processor.Fatal("a batch of %d inputs can't have a file that is named after one", len(splits))
	default:
		return w, w.Claim(nil, ValuesOf(splits[0].GetSource(), int(splits[0].GetFragment()), f.inputs))
	}
}

// Claim implements processor.NamedOutput.
func (w namedWriter) Claim(names placeholder.Names, values placeholder.Values) error {
	f := w.folder
	item := values.Describe()
	w.info.Name = names.OutputName(f.pattern, values)
	if err := cmp.Or(CheckPattern(f.pattern, placeholder.Items{Names: names}), checkName(w.info.GetName(), item)); err != nil ||
		!f.publishesFile(w.info.GetName()) {
		return err
	}
	// The planner has already checked that all names differ, so the name need not be reserved.
	if !f.namesLate {
		item = ""
	}
	exists, err := w.staging.claim(w.info.GetName(), item)
	if exists {
		return processor.ErrNothingToDo
	}
	if location.IsURL(f.path) { // an object appears whole or not at all, so it needs no staging
		w.info.Aside = w.info.GetName()
	}
	return err
}

// Path implements processor.NamedOutput.
func (w namedWriter) Path() string { return location.Join(w.folder.path, w.info.GetName()) }

// Take implements processor.NamedOutput.
func (w namedWriter) Take(from *sandboxdir.Folder, name string) error {
	w.files = append(w.files, w.info)
	taken, err := w.staging.take(from, name, w.info.GetAside())
	w.info.Folder = taken.isFolder
	w.info.Bytes = taken.bytes
	return err
}

// Finish implements Writer. An empty output gets a file too.
func (w namedWriter) Finish() (*workpb.Output, error) {
	if len(w.files) == 0 {
		if err := w.open(nil); err != nil {
			return nil, err
		}
	}
	out, err := w.fileWriter.Finish()
	if err != nil || !w.folder.publishesFile(w.info.GetName()) {
		return out, err
	}
	return out, w.staging.publish(w.info)
}

// claimsName is the entry in the staging folder that records the output names that items have reserved. On a file
// system, a job may publish files before its commit only if this entry exists.
const claimsName = "claims"

// digest returns a hash of a file name or an item. The hash is maxWordBytes long.
func digest(text string) string { return fmt.Sprintf("%x", sha256.Sum256([]byte(text))) }

func claimedTwice(name, item string) error { return sameName(name, "an earlier item", item) }

// diskOutput is the namedStager of a Folder.
type diskOutput struct {
	*diskStager
	output *Folder
}

// stager finds the job's staging folder and returns a stager for it. It fails if this process can't see the
// folder.
func (f *Folder) stager() (diskOutput, error) {
	staging, err := f.find()
	return diskOutput{&diskStager{roots: f.roots, folder: staging}, f}, err
}

func (d diskOutput) take(from *sandboxdir.Folder, name, as string) (copied, error) {
	return eachEntry(from, name, func(h *tar.Header, content io.Reader) error { return d.addEntry(as, h, content) })
}

// mayPublish fails unless the job may publish a file under the given name. The name may come from an untrusted
// host of `run --ssh`.
func (d diskOutput) mayPublish(name string) error {
	if checkName(name, "") != nil || !isBelow(name) || !d.output.exists(filepath.Join(d.folder, claimsName)) {
		return d.output.forged(name)
	}
	return d.output.checkParents(name, map[string]bool{})
}

func (d diskOutput) claim(name, item string) (bool, error) {
	if err := d.mayPublish(name); err != nil {
		return false, err
	}
	// Items may share parent folders, but one item's name must not be a parent folder of another item.
	for part, owner := name, digest(item); item != "" && part != "."; part, owner = filepath.Dir(part), "folder" {
		claims := filepath.Join(d.folder, claimsName, digest(part))
		if err := d.roots.MkdirAll(filepath.Join(claims, owner)); err != nil {
			return false, err
		}
		if items, err := d.roots.ReadDir(claims); err != nil || len(items) > 1 {
			return false, cmp.Or(err, claimedTwice(part, item))
		}
	}
	return d.output.exists(filepath.Join(d.output.path, name)), nil
}

func (d diskOutput) publish(file *workpb.OutputFile) error {
	staged := filepath.Join(d.folder, file.GetAside())
	final := filepath.Join(d.output.path, file.GetName())
	if err := d.mayPublish(file.GetName()); err != nil {
		return err
	}
	err := d.roots.MkdirAll(filepath.Dir(final))
	if err == nil && !d.output.exists(final) {
		err = existingIsNil(d.roots.Rename(staged, final))
	}
	return cmp.Or(err, d.roots.RemoveAll(staged), d.output.sync(filepath.Dir(final)))
}

// bucketOutput is the namedStager of a bucket.
type bucketOutput struct {
	*uploader
	output *bucketFolder
}

func (f *bucketFolder) stager(ctx context.Context, splits []*workpb.Split) bucketOutput {
	if f.publishesBatch(splits) {
		return bucketOutput{newUploader(ctx, firstWins{f.bucket}, f.prefix), f}
	}
	return bucketOutput{newUploader(ctx, f.bucket, f.staged("")), f}
}

// firstWins wraps a bucket so that creating an object that already exists is not an error. The first attempt's
// object is kept.
type firstWins struct{ bucket.Bucket }

func (b firstWins) Create(ctx context.Context, key string, content io.Reader) error {
	err := b.Bucket.Create(ctx, key, content)
	if errors.Is(err, fs.ErrExist) {
		_, err = io.Copy(io.Discard, content)
	}
	return err
}

func (b bucketOutput) take(from *sandboxdir.Folder, name, as string) (copied, error) {
	return eachEntry(from, name, func(h *tar.Header, content io.Reader) error {
		if h.Typeflag == tar.TypeDir {
			return processor.Fatal(FolderInBucket)
		}
		err := b.create(as)
		if err == nil {
			_, err = io.CopyN(b, content, h.Size)
		}
		if err == nil {
			_, err = b.end()
		}
		return err
	})
}

// FolderInBucket is the error text used when a program creates a folder at {out} and the output is in a bucket. A
// bucket can't make a whole folder appear atomically.
const FolderInBucket = "{out} is a folder, but a bucket takes one file for each item: pack it with tar, or write to a local folder"

func (b bucketOutput) claim(name, item string) (bool, error) {
	if item != "" {
		if first, err := b.output.propose(b.ctx, path.Join(claimsName, digest(name)), digest(item)); err != nil || first != digest(item) {
			return false, cmp.Or(err, claimedTwice(name, item))
		}
	}
	return b.output.has(b.ctx, name)
}

func (bucketOutput) publish(*workpb.OutputFile) error { return nil }

// published is the Target for a job that skips existing outputs. Such a job puts each file in place as soon as it
// is written, before the commit. The commit writes no success mark, because several jobs may have contributed to
// the folder.
type published struct{ FileTarget }

// List implements Target.
func (published) List(context.Context, []*workpb.OutputFile) (*workpb.CommitList, error) {
	return &workpb.CommitList{}, nil
}

// Place implements Target.
func (p published) Place(ctx context.Context, _ *workpb.CommitList) error { return p.Discard(ctx) }

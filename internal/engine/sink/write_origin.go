package sink

import (
	"cmp"
	"context"
	"io"
	"regexp"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/sandboxdir"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// originStager is the stager that a host uses in `run --ssh`. It sends each file to the origin (the user's
// machine), which stores the file by calling Stage.
type originStager struct {
	ctx    context.Context // the attempt's context
	origin roots.Origin
	folder *layout
	file   io.WriteCloser
	bytes  int64
}

func (o *originStager) staged(name string) roots.Staged {
	return roots.Staged{Folder: o.folder.path, Job: o.folder.job, Marker: o.folder.marker, Name: name}
}

func (o *originStager) create(name string) error { return o.open(name, false) }

func (o *originStager) open(name string, packed bool) (err error) {
	o.bytes = 0
	o.file, err = o.origin.Stage(o.ctx, o.staged(name), packed)
	return source.ReportFailure(o.ctx, err)
}

func (o *originStager) take(from *sandboxdir.Folder, name, as string) (taken copied, err error) {
	if err = o.open(as, true); err == nil {
		taken, err = pack(o, from, name)
	}
	if err == nil {
		_, err = o.end()
	}
	return taken, err
}

func (o *originStager) claim(name, item string) (bool, error) {
	exists, err := o.origin.Claim(o.ctx, o.staged(""), name, item)
	return exists, source.ReportFailure(o.ctx, err)
}

func (o *originStager) publish(file *workpb.OutputFile) error {
	return source.ReportFailure(o.ctx, o.origin.Publish(o.ctx, o.staged(file.GetAside()), file.GetName()))
}

func (o *originStager) Write(p []byte) (int, error) {
	n, err := o.file.Write(p)
	o.bytes += int64(n)
	return n, source.ReportFailure(o.ctx, err)
}

func (o *originStager) end() (int64, error) {
	return o.bytes, source.ReportFailure(o.ctx, o.file.Close())
}

func (o *originStager) wait() error { return nil }

// abandon has nothing to do, because the attempt's end cancels an open file.
func (o *originStager) abandon([]*workpb.OutputFile) {}

// attemptFile matches the names of the files that attempts stage. It doesn't match the staging folder's other
// entries, such as the marker.
var attemptFile = regexp.MustCompile(`^[0-9a-f]+-[0-9]+-[0-9]+(\.[0-9]+)?$`)

// stagerFor returns the stager that serves a request from a host of `run --ssh`. The host is not trusted: it gets
// access only if the request has the staging folder's marker.
func stagerFor(file roots.Staged, namesFile bool) (diskOutput, error) {
	f := &Folder{layout: layout{path: file.Folder, job: file.Job, marker: file.Marker}, roots: (*roots.Roots)(nil)}
	if !isPlainName(file.Job) || namesFile && !attemptFile.MatchString(file.Name) {
		return diskOutput{}, f.forged(file.Name)
	}
	disk, err := f.stager()
	if err != nil {
		return disk, processor.Fatal("the job's staging folder %s was removed: run the job again", f.hidden())
	}
	return disk, nil
}

// Stage is the origin's side of roots.Origin.Stage.
func Stage(file roots.Staged, packed bool, content io.Reader) error {
	disk, err := stagerFor(file, true)
	if err != nil {
		return err
	}
	if packed {
		err = disk.unpack(file.Name, content)
	} else if err = disk.create(file.Name); err == nil {
		_, err = io.Copy(disk.file, content)
		_, unsynced := disk.end()
		err = cmp.Or(err, unsynced)
	}
	if err != nil {
		disk.abandon([]*workpb.OutputFile{{Aside: file.Name}})
	}
	return err
}

// Claim is the origin's side of roots.Origin.Claim.
func Claim(staging roots.Staged, name, item string) (bool, error) {
	disk, err := stagerFor(staging, false)
	if err != nil {
		return false, err
	}
	return disk.claim(name, item)
}

// Publish is the origin's side of roots.Origin.Publish.
func Publish(file roots.Staged, name string) error {
	disk, err := stagerFor(file, true)
	if err != nil {
		return err
	}
	return disk.publish(&workpb.OutputFile{Aside: file.Name, Name: name})
}

package sink

import (
	"cmp"
	"context"
	"io"
	"regexp"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// originStager is the stager of a Folder on a host of `run --ssh`. The origin calls Stage for each file.
type originStager struct {
	ctx    context.Context // the attempt's
	origin roots.Origin
	folder *layout
	file   io.WriteCloser
	bytes  int64
}

func (o *originStager) create(name string) (err error) {
	o.bytes = 0
	o.file, err = o.origin.Stage(o.ctx, roots.Staged{Folder: o.folder.path, Job: o.folder.job, Marker: o.folder.marker, Name: name})
	return source.ReportFailure(o.ctx, err)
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

// attemptFile matches the names of attempts' files, and none of the staging folder's own entries.
var attemptFile = regexp.MustCompile(`^[0-9a-f]+-[0-9]+-[0-9]+(\.[0-9]+)?$`)

// Stage stores a file that a host sends. The host is not trusted: it reaches only a staging folder whose marker
// it knows.
func Stage(file roots.Staged, content io.Reader) error {
	f := &Folder{layout: layout{path: file.Folder, job: file.Job, marker: file.Marker}, roots: (*roots.Roots)(nil)}
	if !isPlainName(file.Job) || !attemptFile.MatchString(file.Name) {
		return f.forged(file.Name)
	}
	staging, err := f.find()
	if err != nil {
		return processor.Fatal("the job's staging folder %s was removed: run the job again", f.hidden())
	}
	disk := &diskStager{roots: f.roots, folder: staging}
	if err := disk.create(file.Name); err != nil {
		return err
	}
	_, err = io.Copy(disk.file, content)
	_, unsynced := disk.end()
	if err = cmp.Or(err, unsynced); err != nil {
		disk.abandon([]*workpb.OutputFile{{Aside: file.Name}})
	}
	return err
}

package sink

import (
	"archive/tar"
	"cmp"
	"context"
	"fmt"
	"io"
	"path"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/sandboxdir"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Preview returns the NamedOutput for a dry run or a replay. That output prints the files instead of writing them
// to the output folder. Preview returns nil if the stage doesn't name its output files.
func Preview(ctx context.Context, r *roots.Roots, job *workpb.JobContext, splits []*workpb.Split, printed io.Writer) processor.NamedOutput {
	dry := job.GetPlan().GetDryOutput()
	p := &preview{ctx: ctx, files: cmp.Or(dry, job.GetSpec().GetSink().GetFiles()), printed: printed}
	namesOutput := func(s *workpb.Step) bool { return s.GetCommand().GetNamesOutput() }
	switch {
	case mode(dry.GetIfExists()) == skipsExisting:
		p.existing = In(r, &workpb.JobContext{Spec: &pb.JobSpec{Sink: &pb.Sink{Files: dry}}})
	case jobspec.HasFilePerInput(job.GetSpec()) && len(splits) > 0:
		p.name = NameOf(p.files.GetName(), splits[0].GetSource(), int(splits[0].GetFragment()), job.GetPlan().GetInputFolder()).Name
	case !slices.ContainsFunc(job.GetStage().GetSteps(), namesOutput):
		return nil
	}
	return p
}

type preview struct {
	ctx      context.Context
	files    *pb.FileSink
	existing FileTarget // set only if a dry run skips existing outputs
	printed  io.Writer
	name     string
}

func (p *preview) Claim(names placeholder.Names, values placeholder.Values) error {
	p.name = names.OutputName(p.files.GetName(), values)
	if p.existing == nil {
		return nil
	}
	if err := checkName(p.name, values.Describe()); err != nil {
		return err
	}
	exists, err := p.existing.Existing(p.ctx, []Named{{p.name, values.Describe()}})
	if slices.Contains(exists, true) {
		return processor.ErrNothingToDo
	}
	return err
}

func (p *preview) Path() string { return location.Join(p.files.GetFolder(), p.name) }

// Take prints a file's content, or the names of a folder's files.
func (p *preview) Take(from *sandboxdir.Folder, name string) error {
	_, err := eachEntry(from, name, func(h *tar.Header, content io.Reader) (err error) {
		switch {
		case h.Typeflag == tar.TypeDir:
		case h.Name == ".":
			_, err = io.Copy(p.printed, content)
		default:
			_, err = fmt.Fprintln(p.printed, path.Join(p.name, h.Name))
		}
		return err
	})
	return err
}

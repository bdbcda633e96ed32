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
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// NewPreviewOutput returns the NamedOutput for a dry run or a replay. That output prints the files instead of writing
// them to the output folder. NewPreviewOutput returns nil if the stage doesn't name its output files.
func NewPreviewOutput(
	ctx context.Context, r *dataroots.Roots, job *workpb.JobContext, splits []*workpb.Split, out io.Writer,
) processor.NamedOutput {
	dry := job.GetPlan().GetDryOutput()
	p := &previewOutput{ctx: ctx, sinkSpec: cmp.Or(dry, job.GetSpec().GetSink().GetFiles()), out: out}
	namesOutput := func(s *workpb.Step) bool { return s.GetCommand().GetNamesOutput() }

	switch {
	case writeMode(dry.GetIfExists()) == modeSkipExisting:
		p.skipExistingIn = NewOutputFolder(r, &workpb.JobContext{Spec: &pb.JobSpec{Sink: &pb.Sink{Files: dry}}})
	case jobspec.HasFilePerInput(job.GetSpec()) && len(splits) > 0:
		split := splits[0]
		inputFolder := job.GetPlan().GetInputFolder()
		p.outputName = OutputForInput(p.sinkSpec.GetName(), split.GetSource(), int(split.GetFragment()), inputFolder).Name
	case !slices.ContainsFunc(job.GetStage().GetSteps(), namesOutput):
		return nil
	}
	return p
}

// previewOutput is a processor.NamedOutput that prints to out, and leaves the output folder unchanged.
type previewOutput struct {
	ctx            context.Context
	sinkSpec       *pb.FileSink
	skipExistingIn OutputFolder // set only if a dry run skips existing outputs
	out            io.Writer
	outputName     string
}

// ClaimName computes the item's output name. It returns processor.ErrItemSkipped if a real run would skip the item.
func (p *previewOutput) ClaimName(names placeholder.ColumnNames, values placeholder.Values) error {
	p.outputName = names.ExpandOutputName(p.sinkSpec.GetName(), values)
	if p.skipExistingIn == nil {
		return nil
	}
	if err := checkOutputName(p.outputName, values.FormatItem()); err != nil {
		return err
	}
	exists, err := p.skipExistingIn.FindSkippedOutputs(p.ctx, []ItemOutput{{p.outputName, values.FormatItem()}})
	if slices.Contains(exists, true) {
		return processor.ErrItemSkipped
	}
	return err
}

// Path returns the path that a real run would write.
func (p *previewOutput) Path() string { return location.Join(p.sinkSpec.GetFolder(), p.outputName) }

// CopyFrom prints a file's content, or the names of a folder's files. It leaves out the companions.
func (p *previewOutput) CopyFrom(from *sandboxdir.Folder, name string, _ []string) error {
	_, err := walkAsTarEntries(from, name, func(h *tar.Header, content io.Reader) (err error) {
		switch {
		case h.Typeflag == tar.TypeDir:
		case h.Name == ".": // the output is a single file
			_, err = io.Copy(p.out, content)
		default:
			_, err = fmt.Fprintln(p.out, path.Join(p.outputName, h.Name))
		}
		return err
	})
	return err
}

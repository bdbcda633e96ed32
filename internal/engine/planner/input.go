package planner

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/describe"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// input is the job's source or one of its tables, with what each phase has found out about it.
type input struct {
	connector.Source
	connector *connector.Connector
	traits    connector.Traits
	// name is the table's name. It is empty for the job's source, even if that was chosen among the tables.
	name string
	// options has the input's names and format options.
	options *pb.Source
	// access says how the input's files are reached.
	access source.Options

	// listing is nil until the input is listed. Once the input is described, it has no fragments.
	listing *connector.Listing
	// prefetched is the result of prefetchTable, until planner.list has used it. It may be nil.
	prefetched *listResult
	// heldBack holds the objects that the query doesn't seem to need (see holdBack). It is nil once the builder has
	// confirmed that.
	heldBack []*workpb.Fragment

	// described is nil until the input is described.
	described *describe.Input

	// files is the builder's copy of the description. For the job's source, it is the job's plan.
	files *workpb.Plan
	// columns are the columns of the files and their folders, and folders are the latter. They are nil before
	// typeColumns.
	columns, folders []*workpb.Column
	// selection has the columns and rows that a query needs from a connector.Filterer. It may be nil.
	selection *workpb.Selection
}

// open finds the connector of the job's source, or of the table with the given name. Only uploaded has files if it is
// not nil.
func (p *planner) open(ctx context.Context, name string, src *pb.Source, uploaded *uploads.Files) (_ *input, err error) {
	env := p.deps.env()
	env.Uploads = uploaded
	in := &input{name: name, options: src, access: env.Reading(src, source.Options{
		Roots:        p.deps.Roots,
		Uploads:      uploaded,
		Threads:      p.deps.Threads,
		TempDir:      p.deps.TempDir,
		MaxCopyBytes: p.deps.TempBytes,
		Note:         p.addNote,
	})}
	if p.spec.GetFollow() != nil {
		in.access.NoMembers = "--follow"
	}
	in.Source, in.connector, err = p.deps.Open(env, ctx, src)
	if err != nil {
		return nil, err
	}
	in.traits = in.Traits()
	return in, nil
}

// openTable returns the input of a table. It opens each table only once.
func (p *planner) openTable(ctx context.Context, t *workpb.Table) (*input, error) {
	if in := p.inputs[t.GetName()]; in != nil {
		return in, nil
	}
	in, err := p.newTableInput(ctx, t)
	if err != nil {
		return nil, err
	}
	p.inputs[t.GetName()] = in
	return in, nil
}

// newTableInput opens a table without changing the planner.
func (p *planner) newTableInput(ctx context.Context, t *workpb.Table) (*input, error) {
	in, err := p.open(ctx, t.GetName(), t.GetSource(), p.deps.Uploads.Table(t))
	if err != nil {
		return nil, err
	}
	// A format that several tables share can't be meant for a folder that is a table with its own format.
	own := p.spec.GetTableOptions()[t.GetName()].GetFormat()
	if shared := p.defaults.GetFormat(); in.traits.Layout == connector.Files && shared == in.options.GetFormat() && shared != own {
		plain := proto.CloneOf(in.options)
		plain.Format = own
		if other, err := p.open(ctx, t.GetName(), plain, in.access.Uploads); err == nil && other.traits.Layout == connector.TableFiles {
			in = other
		}
	}
	return in, nil
}

// request returns what a connector must know about the job to list an input.
func (p *planner) request(in *input) connector.Request {
	r := connector.Request{
		Source:   in.options,
		Table:    in.name,
		Job:      &pb.JobSpec{},
		Sizes:    in.name != "", // the sizes of tables decide which of them becomes the job's source
		Stream:   p.spec.GetFollow() != nil,
		TimeZone: p.timeZone(),
		Files:    in.access,
		Pinned:   slices.Concat(p.plan.GetSnapshots(), p.pinned),
	}
	r.Files.FlagTable = in.name
	if in.name != "" {
		return r
	}
	r.Job = p.spec
	r.Before = p.before
	// Several tables share the options, so a flag without a table's name would apply to all of them.
	if p.defaults != nil {
		r.Files.FlagTable = p.plan.GetTable().GetName()
	}
	real := cmp.Or(p.deps.DryRunOf, p.spec)
	r.Files.AnyText = p.spec.GetStages()[0].GetCommand() != "" && !r.Stream
	r.Files.AsLines = in.access.AsLines || source.TakesBytes(real)
	r.Files.NumbersColumns = source.NumbersColumns(real)
	return r
}

// hasRecords reports whether only its connector can read an input. A nil input has none.
func (in *input) hasRecords() bool { return in != nil && in.traits.Layout == connector.Records }

func (in *input) isDescribed() bool { return in != nil && in.described != nil }

func (in *input) note(n *pb.Note) { in.access.Note(n) }

func (in *input) reader() *source.Reader { return source.NewReader(in.options, in.files, in.access) }

// describedTables returns the inputs of the tables whose columns are known, in the order of p.tables.
func (p *planner) describedTables() (all []*input) {
	for _, t := range p.tables {
		if in := p.inputs[t.GetName()]; in.isDescribed() {
			all = append(all, in)
		}
	}
	return all
}

// describedInputs is like describedTables, but begins with the job's source, if that is described.
func (p *planner) describedInputs() []*input {
	if !p.source.isDescribed() {
		return p.describedTables()
	}
	return append([]*input{p.source}, p.describedTables()...)
}

// ofTable adds a table's name to an error.
func ofTable(t *workpb.Table, err error) error {
	err = failure(err)
	f, _ := errors.AsType[*processor.Failure](err)
	return reword(err, func(message string) string {
		// Suggest format flags only for a fatal error, which means that the files exist but can't be read.
		if f.Class == pb.OutcomeClass_OUTCOME_CLASS_FATAL {
			message += "\nFor a table, write a format flag as " + jobspec.TableOption(t.GetName(), "FLAG=VALUE")
		}
		if strings.HasPrefix(message, t.GetName()+": ") || strings.HasPrefix(message, t.GetName()+"/: ") {
			return message
		}
		return "the table " + t.GetName() + ": " + message
	})
}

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
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/infer"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// input is the job's source or one of its tables. Its fields are filled in the order of the planning phases: opening
// sets the first group, listing the second, and schema inference the rest.
type input struct {
	connector.Source
	connector *connector.Connector
	traits    connector.Traits
	// tableName is the table's name. It is empty for the job's source, even if that was chosen among the tables.
	tableName string
	// options has the input's names and format options.
	options *pb.Source
	// fileAccess says how the input's files are reached.
	fileAccess source.Options

	// listing is nil until the input is listed. After schema inference it has no fragments, because scanPlan has them.
	listing *connector.Listing
	// listedFiles has all fragments of the listing, for Plan.data_folders. It is nil on a worker without data roots.
	listedFiles []*workpb.Fragment
	// prefetchedListing is the result of prefetchTable, until planner.listInput has used it. It may be nil.
	prefetchedListing *listResult
	// prunedObjects holds the objects that the query doesn't seem to need (see pruneObjectsTentatively). It is nil once
	// the builder has confirmed that.
	prunedObjects []*workpb.Fragment

	// inferred is nil until the input's format has been inferred.
	inferred *infer.Input

	// scanPlan is the builder's copy of the inferred files, format and columns, which pushdown may narrow. For the
	// job's source, it is the job's plan.
	scanPlan *workpb.Plan
	// columns are all columns of the input, and partitionColumns are those that come from folder names. Both are nil
	// before inferColumnTypes.
	columns, partitionColumns []*workpb.Column
	// doubtfulColumns are the columns that are read as text because they have two readings.
	doubtfulColumns []doubtfulCopy
	// pushdown has the columns and rows that a query needs from a connector.PushdownSource. It may be nil.
	pushdown *workpb.Selection
}

// openInput finds the connector of the job's source, or of the table with the given name. If uploaded is not nil, the
// input's files are looked up there instead of on this machine.
func (p *planner) openInput(ctx context.Context, name string, src *pb.Source, uploaded *uploads.JobFiles) (_ *input, err error) {
	if err := source.CheckEntriesUploaded(src, uploaded); err != nil {
		return nil, err
	}

	env := p.deps.connectorEnv()
	env.Uploads = uploaded
	in := &input{tableName: name, options: src, fileAccess: env.WithSplitReaders(src, source.Options{
		Roots:            p.deps.DataRoots,
		Uploads:          uploaded,
		Threads:          p.deps.Threads,
		TempDir:          p.deps.TempDir,
		MaxTempCopyBytes: p.deps.MaxTempCopyBytes,
		OnNote:           p.addNote,
	})}
	if p.spec.GetFollow() != nil {
		in.fileAccess.FlagForbiddingArchives = "--follow"
	}

	in.Source, in.connector, err = p.deps.OpenConnector(env, ctx, src)
	if err != nil {
		return nil, err
	}
	in.traits = in.Traits()
	return in, nil
}

// openTable returns the input of a table. It opens each table only once.
func (p *planner) openTable(ctx context.Context, t *workpb.Table) (*input, error) {
	if in := p.tableInputsByName[t.GetName()]; in != nil {
		return in, nil
	}
	in, err := p.newTableInput(ctx, t)
	if err != nil {
		return nil, err
	}
	p.tableInputsByName[t.GetName()] = in
	return in, nil
}

// newTableInput opens a table without changing the planner.
func (p *planner) newTableInput(ctx context.Context, t *workpb.Table) (*input, error) {
	in, err := p.openInput(ctx, t.GetName(), t.GetSource(), p.deps.Uploads.ForTable(t))
	if err != nil {
		return nil, err
	}

	// A format that several tables share can't be meant for a folder that is a table with its own format.
	own := p.spec.GetTableOptions()[t.GetName()].GetFormat()
	shared := p.sharedFormatOptions.GetFormat()
	usesSharedFormat := shared == in.options.GetFormat() && shared != own
	if in.traits.Layout == connector.LayoutFiles && usesSharedFormat {
		options := proto.CloneOf(in.options)
		options.Format = own
		other, err := p.openInput(ctx, t.GetName(), options, in.fileAccess.Uploads)
		if err == nil && other.traits.Layout == connector.LayoutTableFiles {
			in = other
		}
	}
	return in, nil
}

// listRequest returns what a connector must know about the job to list an input.
func (p *planner) listRequest(in *input) connector.ListRequest {
	r := connector.ListRequest{
		Source:          in.options,
		TableName:       in.tableName,
		Job:             &pb.JobSpec{},
		NeedsSizes:      in.tableName != "", // the sizes of tables decide which of them becomes the job's source
		IsStream:        p.spec.GetFollow() != nil,
		TimeZone:        p.timeZone(),
		FileOptions:     in.fileAccess,
		PinnedSnapshots: slices.Concat(p.plan.GetSnapshots(), p.pinnedSnapshots),
	}
	r.FileOptions.TableNameForHints = in.tableName
	if in.tableName != "" {
		return r
	}

	r.Job = p.spec
	r.PreviousPlan = p.previousPlan
	// Several tables share the options, so a flag without a table's name would apply to all of them.
	if p.sharedFormatOptions != nil {
		r.FileOptions.TableNameForHints = p.plan.GetTable().GetName()
	}

	original := cmp.Or(p.deps.DryRunSpec, p.spec)
	r.FileOptions.KeepsOwnBytes = in.fileAccess.KeepsOwnBytes || source.FirstStepKeepsOwnBytes(original)
	r.FileOptions.PreferLinesFormat = in.fileAccess.PreferLinesFormat || source.FirstStepTakesRawBytes(original)
	r.FileOptions.UsesPositionalColumns = source.UsesPositionalColumns(original)
	return r
}

// isConnectorOnly reports whether only its connector can read an input, as for a database. It is false for nil.
func (in *input) isConnectorOnly() bool {
	return in != nil && in.traits.Layout == connector.LayoutRecords
}

func (in *input) isInferred() bool { return in != nil && in.inferred != nil }

func (in *input) addNote(n *pb.Note) { in.fileAccess.OnNote(n) }

func (in *input) newReader() *source.Reader {
	return source.NewReader(in.options, in.scanPlan, in.fileAccess)
}

// inferredTables returns the inputs of the tables whose columns are known, in the order of p.tables.
func (p *planner) inferredTables() (all []*input) {
	for _, t := range p.tables {
		if in := p.tableInputsByName[t.GetName()]; in.isInferred() {
			all = append(all, in)
		}
	}
	return all
}

// inferredInputs is like inferredTables, but begins with the job's source, if its format has been inferred.
func (p *planner) inferredInputs() []*input {
	if !p.source.isInferred() {
		return p.inferredTables()
	}
	return append([]*input{p.source}, p.inferredTables()...)
}

// wrapTableError adds a table's name to an error.
func wrapTableError(t *workpb.Table, err error) error {
	err = classifyError(err)
	f, _ := errors.AsType[*processor.Failure](err)
	return rewriteFailureMessage(err, func(message string) string {
		// Suggest format flags only for a fatal error, which means that the files exist but can't be read.
		if f.Class == pb.OutcomeClass_OUTCOME_CLASS_FATAL {
			message += "\nFor a table, write a format flag as " + jobspec.FormatTableOptionFlag(t.GetName(), "FLAG=VALUE")
		}
		if strings.HasPrefix(message, t.GetName()+": ") || strings.HasPrefix(message, t.GetName()+"/: ") {
			return message
		}
		return "the table " + t.GetName() + ": " + message
	})
}

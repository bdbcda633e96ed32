package planner

import (
	"cmp"
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/infer"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The inference phase finds the format, dialect and columns of each listed input, with the help of package infer. It
// has two steps, because a program can read files that have no columns: inferSchema finds the format, and
// inferColumnTypes finds the types once a step needs them.

// tableSampleBytes is the size of a table's sample. It is large enough to cover most tables completely, because a
// table that is read whole can't skip bad records.
const tableSampleBytes = 16 << 20

// prepareSource lists the source of a finite job, and infers its schema.
func (p *planner) prepareSource(ctx context.Context) error {
	if err := p.checkFileOnlyOptions(p.source); err != nil {
		return err
	}
	if p.incremental != nil {
		return p.prepareIncrementalSource(ctx)
	}
	r := p.listRequest(p.source)
	if err := p.listSource(ctx, r); err != nil {
		return err
	}
	return p.inferSourceSchema(ctx, r)
}

// checkFileOnlyOptions refuses the options that make sense only for plain files, if an input has none.
func (p *planner) checkFileOnlyOptions(in *input) error {
	src := in.options
	name := in.traits.DisplayName
	jobUsesPaths := jobspec.PassesPathsToProgram(p.spec) || p.hasFilePerInput() || p.hasPlaceholder("{dir}")
	usesPaths := in == p.source && jobUsesPaths
	switch {
	case in.traits.Layout == connector.LayoutTableFiles && usesPaths:
		return processor.Fatal("%s is a table, whose files also hold deleted rows, so a job can't use their paths or names: "+
			"let the program read the rows from standard input, or add --format files to get the folder's files as they are", name)
	case !in.isConnectorOnly():
	case src.GetFormat() != pb.Format_FORMAT_UNSPECIFIED, src.GetCompression() != pb.Compression_COMPRESSION_UNSPECIFIED, src.GetFilename():
		return processor.Fatal("%s has no format, compression or file name: leave that option out; --output-format is for the result", name)
	case src.GetTypes() != "":
		return processor.Fatal("the columns of %s have their own types: leave out --types, and use CAST in a query", name)
	case usesPaths:
		return processor.Fatal("%s has no files, so a job can't use their paths or names: "+
			"let the program read the rows from standard input, or add --each-line and name a column, as in {id}", name)
	}
	return nil
}

// resolveDataListing returns the listing of what is read for an input's records.
func (in *input) resolveDataListing(ctx context.Context, r connector.ListRequest) (*connector.Listing, error) {
	if refiner, ok := in.Source.(connector.ListingRefiner); ok {
		return refiner.RefineListing(ctx, r, in.listing)
	}
	return in.listing, nil
}

// inferSourceSchema infers the schema of the listed source. The request is the one that has listed it.
func (p *planner) inferSourceSchema(ctx context.Context, r connector.ListRequest) error {
	in := p.source
	listing, err := in.resolveDataListing(ctx, r)
	if err != nil {
		return err
	}

	all := listing.Fragments
	if in.traits.Layout == connector.LayoutFiles && len(in.options.GetLists()) == 0 {
		listing, err = p.planPerFileOutputNames(ctx, listing)
		if err != nil {
			return err
		}
	}
	if err := p.checkInputsNotOverwritten(all); err != nil {
		return err
	}

	if !p.skipsSourcePruning {
		listing = p.pruneObjectsTentatively(ctx, in, listing, p.soleSourceQuery())
	}
	return in.inferSchema(ctx, p.sourceInferenceRequest(r), listing, p.plan)
}

// inferenceRequest returns the part of a infer.Request that the source and the tables have in common.
func (p *planner) inferenceRequest(in *input, r connector.ListRequest) infer.Request {
	request := infer.Request{
		Source:                r.Source,
		FileOptions:           r.FileOptions,
		OpenSQLPlanner:        p.openSQLEngine,
		PrewarmDuckDB:         p.deps.PrewarmDuckDB,
		TableName:             in.tableName,
		TimeZone:              p.spec.GetTimeZone(),
		TypesApplyToAllTables: p.sharedFormatOptions.GetTypes() == r.Source.GetTypes(),
		HasMessageSchemas:     in.traits.HasMessageSchemas,
		TypeWidenings:         p.job.GetWidenings(),
		PassesPathsToProgram:  jobspec.PassesPathsToProgram(r.Job),
		FindDoubtfulUse:       func(column string, doubt sqlsplit.Doubt) sqlsplit.Use { return p.findDoubtfulUse(in, column, doubt) },
	}
	// Streams, and the sources of incremental jobs, have their own ways to read growing files.
	if p.spec.GetFollow() == nil && (p.incremental == nil || in != p.source) {
		request.Prefixes = p.prefixes
	}
	return request
}

// sourceInferenceRequest is like inferenceRequest, and adds what only the job's source depends on.
func (p *planner) sourceInferenceRequest(listed connector.ListRequest) infer.Request {
	r := p.inferenceRequest(p.source, listed)
	first := p.spec.GetStages()[0]
	r.AllowsBadRecords = !jobspec.JobBadRecordLimit(p.spec).AllowsNone()
	r.RunsProgramPerRecord = source.FirstStepRunsPerLine(cmp.Or(p.deps.DryRunSpec, p.spec))

	// Later files may remove an incremental job's doubt about a header, and --tag passes the names on to a later step.
	r.NeedsColumnNames = p.spec.GetIncremental() || len(p.spec.GetStages()) > 1 && first.GetCommandOptions().GetTag()
	r.IsStream = listed.IsStream
	r.PreviousPlan = p.previousPlan
	r.HasQueryChanged = p.hasQueryChanged
	mayHaveChanged := p.hasQueryChanged || p.isStreamUpdate() || p.hasIfChangedPolicy(pb.IfChanged_IF_CHANGED_KEEP)
	r.KeepsPreviousColumns = p.streamHasBookmark() && !mayHaveChanged

	if p.incremental != nil && !p.tracksInputByValue() {
		r.LastRunSchema = p.incremental.savedSchema
		r.IsIncrementalReplan = p.bookmark.IsReplanned()
	}
	if first.GetSql() != "" || p.graph.hasBranches {
		r.FindPassThroughColumns = p.passThroughColumns
	} else if p.spec.GetFollow() != nil && first.GetPython() != "" {
		// A function may depend on the type of any column, so it must not get a later number as text.
		r.FindPassThroughColumns = func(context.Context, *infer.TableSchema, bool) ([]string, error) { return nil, nil }
	}
	return r
}

// passThroughColumns implements infer.Request.FindPassThroughColumns.
func (p *planner) passThroughColumns(ctx context.Context, t *infer.TableSchema, hasEmpty bool) ([]string, error) {
	isCSVStream := p.spec.GetFollow() != nil && p.plan.GetFormat() == pb.Format_FORMAT_CSV
	mayWidenToText := protocol.CanRestartWithWiderTypes(p.spec) || isCSVStream
	if p.graph.hasBranches || !mayWidenToText && !hasEmpty {
		return nil, nil
	}
	table := p.sourceTableWithPartitions(t.Columns, t.PartitionColumns)
	names, err := sqlsplit.PassThroughColumns(ctx, p.sqlEngine, leadingQueries(p.spec), table)

	// An output that stores types depends on the type of an empty column too, so later numbers must restart the job.
	sink := p.spec.GetSink()
	hasTypedFormat := formats.Lookup(sink.GetFormat()).SchemaSource == formats.StoredSchema
	isTypedFolder := sink.GetFiles() != nil && (hasTypedFormat || jobspec.OutputTableFormat(sink) != pb.Format_FORMAT_UNSPECIFIED)
	storesTypes := isTypedFolder || sink.GetPostgres() != nil || jobspec.WantsParquetRowGroups(sink)
	if storesTypes && protocol.CanRestartWithWiderTypes(p.spec) {
		names = slices.DeleteFunc(names, func(name string) bool { return format.FindColumn(t.Columns, name).GetEmpty() })
	}
	return names, err
}

// leadingQueries returns the queries of the SQL stages with which a job begins.
func leadingQueries(spec *pb.JobSpec) (queries []string) {
	for _, s := range spec.GetStages() {
		if s.GetSql() == "" {
			break
		}
		queries = append(queries, s.GetSql())
	}
	return queries
}

// inferSchema infers the format of a listing of the input, and writes the result to files, which becomes in.scanPlan.
func (in *input) inferSchema(ctx context.Context, r infer.Request, listing *connector.Listing, files *workpb.Plan) error {
	inferred, err := infer.New(ctx, r, listing)
	if err != nil {
		return err
	}
	return in.useInferred(ctx, inferred, listing, files)
}

// useInferred is the part of inferSchema that follows the inference.
func (in *input) useInferred(ctx context.Context, inferred *infer.Input, listing *connector.Listing, files *workpb.Plan) (err error) {
	in.inferred = inferred
	in.listing = new(*listing)
	in.listing.Fragments = nil // in.inferred has them, and a million take much memory
	in.scanPlan = files
	in.inferred.FillPlan(files)
	if in.inferred.HasInferredColumns() {
		_, err = in.inferColumnTypes(ctx)
	}
	return err
}

// inferColumnTypes sets the input's columns, once. The first call returns infer.TableSchema.NextRunSchema.
func (in *input) inferColumnTypes(ctx context.Context) (next *workpb.Plan, _ error) {
	if in.columns != nil {
		return nil, nil
	}

	t, err := in.inferred.InferSchema(ctx)
	if err != nil {
		return nil, err
	}
	if format.FindColumn(t.Columns, format.JSONRowColumn) != nil {
		return nil, processor.Fatal("the input has a column named %s, which is a reserved name: rename it in the input", format.JSONRowColumn)
	}
	// pruneContentForUserCode may have removed the content column.
	if in.fileListingColumns() != nil && format.FindColumn(in.scanPlan.GetColumns(), source.ContentColumn) == nil {
		t.Columns = withoutContentColumn(t.Columns)
		t.FileColumns = withoutContentColumn(t.FileColumns)
	}

	in.columns = t.Columns
	in.partitionColumns = t.PartitionColumns
	in.scanPlan.Columns = t.FileColumns
	in.scanPlan.Mixed = t.HasMixedSchemas
	in.scanPlan.PassedOn = t.PassThroughColumns
	in.addInheritedDoubts()
	return t.NextRunSchema, nil
}

// inferSourceColumnTypes sets the columns of the job's source. An incremental job saves them for its next run.
func (p *planner) inferSourceColumnTypes(ctx context.Context) error {
	next, err := p.source.inferColumnTypes(ctx)
	if next != nil {
		p.saveSourceColumns(next)
	}
	return err
}

// inferTableSchemas finds the columns of the tables that the job reads, and tells DuckDB about them.
func (p *planner) inferTableSchemas(ctx context.Context) error {
	for _, t := range p.tables {
		if err := p.ensureSQLEngine(ctx); err != nil {
			return err
		}
		if err := p.inferTableSchema(ctx, t); err != nil {
			return wrapTableError(t, err)
		}
		if err := p.sqlEngine.DeclareTable(ctx, t); err != nil {
			return wrapTableError(t, err)
		}
	}
	return nil
}

// inferTableSchema finds the format and the columns of a listed table, in the same way as for a source. It does so only
// once.
func (p *planner) inferTableSchema(ctx context.Context, t *workpb.Table) error {
	if t.GetColumns() != nil {
		return nil
	}

	in := p.tableInputsByName[t.GetName()]
	in.fileAccess.OnNote = func(n *pb.Note) { p.addNote(note.ForTable(n, t.GetName())) }
	if err := p.resolveTableOptions(ctx, in, t, in.listing.Fragments); err != nil {
		return err
	}
	if err := p.checkFileOnlyOptions(in); err != nil {
		return err
	}

	listed := p.listRequest(in)
	listing, err := in.resolveDataListing(ctx, listed)
	if err != nil {
		return err
	}
	if !p.skipsTablePruning && slices.ContainsFunc(listing.Fragments, source.IsRemoteObject) {
		listing = p.pruneObjectsTentatively(ctx, in, listing, p.soleQueryReading(t))
	}

	r := p.inferenceRequest(in, listed)
	r.SampleBytes = tableSampleBytes
	r.GuessesDoubtfulColumns = p.guessesDoubtfulTableColumns()
	if err := in.inferSchema(ctx, r, listing, t.GetFiles()); err != nil {
		return err
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	if err := in.inferred.CheckParsable(); err != nil {
		return err
	}
	if _, err := in.inferColumnTypes(ctx); err != nil {
		return err
	}

	if in.inferred.HasNoFiles() && in.inferred.HasOnlyPlaceholderColumn() {
		return processor.Fatal("%s", emptyTableAdvice(t.GetName()))
	}

	t.Columns = in.columns
	// Count a lake table's rows now for a stream. For other jobs, assignScanFragments counts them later.
	if p.spec.GetFollow() != nil {
		return p.fillLakeRowCounts(ctx, t.GetFiles())
	}
	return nil
}

// resolveTableOptions sets the options of an input that is a table with the given fragments. A default option of the
// job is dropped if it can only be meant for other tables, such as a CSV option for Parquet files.
func (p *planner) resolveTableOptions(ctx context.Context, in *input, t *workpb.Table, fragments []*workpb.Fragment) (err error) {
	src := proto.CloneOf(t.GetSource())
	own := p.spec.GetTableOptions()[t.GetName()]
	in.options = src

	// Treat an input with its own types like Parquet, because options for text don't apply to it.
	detected := pb.Format_FORMAT_PARQUET
	var first *workpb.Fragment
	if in.traits.Layout == connector.LayoutFiles {
		// Keep all options if there are no files yet. An incremental job's files may arrive later.
		if len(fragments) == 0 {
			return nil
		}
		nonEmpty := slices.IndexFunc(fragments, func(f *workpb.Fragment) bool { return f.GetSizeBytes() > 0 })
		first = fragments[max(nonEmpty, 0)]
		detected = source.FormatByExtension(first.GetPath())
	}

	if formats.Lookup(detected).HasColumns() && src.GetFormat() == p.sharedFormatOptions.GetFormat() {
		src.Format = own.GetFormat()
	}
	if p.sharedFormatOptions != nil && cmp.Or(src.GetFormat(), detected) == pb.Format_FORMAT_UNSPECIFIED {
		detected, err = infer.DetectFormatByContent(ctx, src, first, in.fileAccess)
	}

	// Where the shared options can't apply to this format, keep only those that were specified for this table.
	f := cmp.Or(src.GetFormat(), detected)
	if p.sharedFormatOptions != nil && formats.Lookup(f).HasColumns() && f != pb.Format_FORMAT_CSV {
		src.Csv = own.GetCsv()
		src.RecordStart = own.GetRecordStart()
		if formats.Lookup(f).IsBinary() {
			src.Types = own.GetTypes()
			src.Encoding = own.GetEncoding()
			src.Compression = own.GetCompression()
			src.AllText = own.GetAllText()
			src.IgnoreErrors = own.GetIgnoreErrors()
		}
	}
	return err
}

// checkInputsNotOverwritten checks that the output files don't overwrite the inputs.
func (p *planner) checkInputsNotOverwritten(fragments []*workpb.Fragment) error {
	if p.outputFolder == nil {
		return nil
	}
	var read []*workpb.Fragment
	// Skip uploaded inputs. They are on another machine, so no output can overwrite them.
	if len(p.source.fileAccess.Uploads.Inputs()) == 0 {
		read = append(read, fragments...)
	}
	for _, t := range p.tables {
		if p.deps.Uploads.ForTable(t) == nil {
			read = append(read, t.GetFiles().GetFragments()...)
		}
	}

	for i, f := range read {
		read[i] = source.ContainingFile(f)
	}
	return p.outputFolder.CheckInputsPreserved(read)
}

// addEmptyTopicHint adds the likely cause to the refusal of a job whose topics have no records.
func (p *planner) addEmptyTopicHint(err error) error {
	if !p.source.inferred.LacksMessageSample() {
		return err
	}
	return rewriteFailureMessage(err, func(message string) string {
		return message + "\nThe topic has no message that shows its columns: declare them, as in --types 'id BIGINT' (source.types)"
	})
}

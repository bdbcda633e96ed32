package planner

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// largeBytes is the estimated size from which a table is worth an exchange.
	largeBytes = 32 << 20
	// splitsBytes is the assumed size of the records that a function produces from a list of splits. The real size
	// can't be estimated from that list.
	splitsBytes = 1 << 30
	// repeatFactor is how many times larger a batch should be than its broadcast tables, because each batch
	// rebuilds their hash tables.
	repeatFactor = 10
	// manySlots is the minimum number of slots that the planner assumes for a job that sets its number of
	// partitions.
	manySlots = 64
	// forcedPartitions is the number of partitions if a test sets Deps.Force. It is small enough that joins split
	// partitions among batches, as they would for frequent keys.
	forcedPartitions = 31
)

// estimate returns the estimated size of the decoded values in fragments, in bytes.
func estimate(fragments []*workpb.Fragment) (bytes int64) {
	for _, f := range fragments {
		switch {
		case f.IsPrivate():
			bytes += f.GetSizeBytes()
		case f.Place() == "":
			bytes += 8 * min(f.GetExtent(), 1<<40)
		case f.GetUnit() == workpb.Unit_UNIT_ROWS || jobspec.Compresses(f.GetCompression()):
			bytes += sql.Expansion * f.GetSizeBytes()
		default:
			bytes += f.GetSizeBytes()
		}
	}
	return bytes
}

// relations returns a query's input, and then the other tables that it reads.
func (b *builder) relations(d *derive.Derivation) []*derive.Relation {
	list := []*derive.Relation{{
		Columns: d.BatchColumns, Bytes: b.sizeOf(b.input),
		Columnar: formats.Of(b.flow.format).Scanned, Earlier: !b.flow.source,
	}}
	if b.flow.source {
		b.addFileStatistics(list[0], b.source, b.plan)
	}
	for _, t := range b.tablesIn(d.Whole) {
		fragments := t.GetFiles().GetFragments()
		list = append(list, &derive.Relation{
			Name: t.GetName(), Columns: t.GetColumns(), Bytes: estimate(fragments) + b.stored[sqlname.Fold(t.GetName())].bytes,
			Columnar: formats.Of(t.GetFiles().GetFormat()).Scanned,
			Whole:    len(fragments) <= protocol.MaxInlineFiles,
			Earlier:  t.GetOfStages(),
		})
		b.addFileStatistics(lastOf(list), b.inputs[t.GetName()], t.GetFiles())
	}
	return list
}

// addFileStatistics sets the fields of a relation from which the cost of a broadcast is estimated.
func (b *builder) addFileStatistics(r *derive.Relation, in *input, files *workpb.Plan) {
	r.IsRemote = b.isRemoteParquet(files)
	if in.isDescribed() {
		r.KeyRanges = func(column string) []derive.KeyRange { return in.described.KeyRanges(files.GetFragments(), column) }
	}
}

func bytesOf(tables []*derive.Relation) (bytes int64) {
	for _, t := range tables {
		bytes += t.Bytes
	}
	return bytes
}

// large returns the size from which a table goes through an exchange, instead of being read whole by each batch.
func (p *planner) large() int64 {
	if p.spec.GetBatch().GetPartitions() > 0 {
		return 0
	}
	return largeBytes
}

// spread returns the stages that run a query with exchanges. It returns no stages if exchanges wouldn't help: on
// one machine, over small tables, or if each record is processed independently. The result reason may then say why
// the query runs as one batch.
func (b *builder) spread(
	ctx context.Context, d *derive.Derivation, tables []*derive.Relation,
) (stages []*derive.Stage, reason string, err error) {
	needed := slices.ContainsFunc(tables[1:], func(t *derive.Relation) bool { return !t.Whole })
	wanted := (b.deps.FleetSlots > 0 || b.large() == 0) && !b.isOneBatch() && bytesOf(tables) > b.large()
	if d.Kind == derive.Direct {
		wanted = wanted && bytesOf(tables[1:]) > b.large() && !b.hasOutputNames
	}
	if !needed && !wanted || d.PerMicroBatch || b.spec.GetFollow() != nil {
		return nil, "", nil
	}
	lenient := !jobspec.MaxBadOf(b.spec).None() || jobspec.HasInvocations(b.spec, jobspec.InvocationsPerRecord)
	if !lenient {
		b.offerSourceAsTable(tables[0])
	}
	slots := b.deps.FleetSlots
	if b.spec.GetBatch().GetPartitions() > 0 {
		slots = max(slots, manySlots)
	}
	partitions := uint32(defaultPartitions)
	if b.deps.Force != nil {
		partitions = forcedPartitions
	}
	// Don't measure and replan a job that may carry state between runs, because the bookmark's draft refers to
	// stages by number.
	mayCarry := b.increment != nil && len(b.spec.GetStages()) > 1
	// Don't replan if a test has forced the plan either, because that plan must be the one that runs.
	isFixed := b.graph.repeats || mayCarry || b.deps.Force != nil
	measures := !lenient && !isFixed
	stages, reason, err = d.Spread(ctx, b.queries, tables, derive.Fleet{
		Slots: slots, MemoryBytes: b.deps.SlotBytes, Partitions: partitions, Large: b.large(), Once: lenient, Force: b.deps.Force,
		Measures: measures, Measured: b.measured[min(b.measures(), len(b.measured)):], Prefix: fmt.Sprintf("__t%d_", len(b.stages)),
		Repeats: b.inRound,
	})
	// Without exchanges, only the input is split into batches, so each batch reads the other tables in full.
	if len(stages) == 0 && d.Kind != derive.One {
		for _, t := range tables[1:] {
			if t.Bytes > max(b.deps.SlotBytes, largeBytes) {
				b.noteBroadcast(t)
			}
		}
	}
	if len(stages) == 1 && stages[0].One && stages[0].Input.Relation == tables[0] {
		return nil, stages[0].Reason, err
	}
	return stages, reason, err
}

// offerSourceAsTable lets stages read a query's whole input as a table, if the input is Parquet files. DuckDB then
// skips the data that a batch doesn't need, which is often faster than an exchange.
func (b *builder) offerSourceAsTable(input *derive.Relation) {
	t := b.plan.GetTable()
	fragments := b.plan.GetFragments()
	hasAllColumns := len(input.Columns) == len(b.source.columns)
	if t == nil || !b.flow.source || !input.Columnar || len(fragments) > protocol.MaxInlineFiles || !hasAllColumns {
		return
	}
	input.Name = t.GetName()
	input.Whole = true
	if !slices.ContainsFunc(b.tables, func(known *workpb.Table) bool { return known.GetName() == t.GetName() }) {
		files := &workpb.Plan{
			Fragments:  fragments,
			Format:     b.plan.GetFormat(),
			Columns:    b.plan.GetColumns(),
			Mixed:      b.plan.GetMixed(),
			LakeSchema: b.plan.GetLakeSchema(),
		}
		b.tables = append(b.tables, &workpb.Table{
			Name:    t.GetName(),
			Source:  t.GetSource(),
			Columns: b.source.columns,
			Files:   proto.CloneOf(files),
		})
	}
}

// spreading holds the builder's state while it adds the stages of a query that runs with exchanges.
type spreading struct {
	*builder
	numbers map[*derive.Stage]uint32
	// input describes the query's input. The field reader is a stage without steps, which is cloned for each scan
	// of that input. If the input is the job's source, reader is nil.
	input  flow
	reader *workpb.StagePlan
}

// addSpread adds the stages of a query that runs with exchanges. The argument input describes the query's table
// `batch`.
func (b *builder) addSpread(ctx context.Context, d *derive.Derivation, stages []*derive.Stage, input *derive.Relation) error {
	s := &spreading{builder: b, numbers: map[*derive.Stage]uint32{}, input: b.flow}
	first := stages[0]
	readsInput := func(stage *derive.Stage) bool { return stage.Input.Relation == input }
	fused := len(b.current.GetSteps()) > 0 && readsInput(first) && !first.One && !slices.ContainsFunc(stages[1:], readsInput)
	switch {
	case fused, b.flow.source && b.current == nil:
	case b.current != nil && len(b.current.GetSteps()) == 0:
		s.reader = b.current
		b.stages = b.stages[:len(b.stages)-1]
	default:
		s.reader = b.partitioned(&workpb.StageRead{Stages: []uint32{uint32(len(b.stages))}, Mode: workpb.ReadMode_READ_MODE_FORWARD})
	}
	for i, stage := range stages {
		if stage.Oversized != nil {
			b.noteBroadcast(stage.Oversized)
		}
		if i > 0 || !fused {
			s.begin(stage, readsInput(stage))
		}
		if err := s.readTables(ctx, stage); err != nil {
			return err
		}
		s.numbers[stage] = uint32(len(b.stages))
		if i < len(stages)-1 {
			s.addPart(stage)
		}
	}
	last := lastOf(stages)
	b.spreadAnswer = d.Kind != derive.Direct
	return b.answer(last.Query, last.Input.Columns, d, last.Reason)
}

// noteBroadcast warns if a table that every batch must read in full is larger than a slot's memory.
func (b *builder) noteBroadcast(table *derive.Relation) {
	const longest = 200
	name := protocol.Clip(cmp.Or(table.Name, b.plan.GetTable().GetName(), "input"), longest)
	if len(table.Stages) > 0 {
		name = "a subquery or join"
	}
	b.addNote(note.LargeBroadcast.New("name", name))
}

// gather collects a query's answer into one batch, if it is spread over several. Call it before adding code that
// can see batch boundaries, so that the result doesn't depend on how the query was divided.
func (b *builder) gather() {
	if b.spreadAnswer {
		b.collect(protocol.OneBatchLabel + "the stage gets the whole answer of the query before it")
	}
}

// begin begins one stage of the query, and sets the stage's input. If ofInput is true, the stage scans the query's
// own input.
func (s *spreading) begin(stage *derive.Stage, ofInput bool) {
	b := s.builder
	in := stage.Input
	switch {
	case ofInput && s.reader == nil:
		b.scanInput()
		b.flow = s.input
	case ofInput:
		b.begin(proto.CloneOf(s.reader), s.input)
	case len(in.Stages) > 0 || in.Earlier:
		b.begin(b.partitioned(s.read(in)), records(in.Columns))
	default:
		b.scanTable(b.tables[slices.IndexFunc(b.tables, func(t *workpb.Table) bool { return t.GetName() == in.Name })])
	}
	if stage.One {
		s.collectInput()
	}
}

// collectInput makes the current stage run as one batch. If the stage reads only the previous stage, its Reads are
// cleared, which lets the coordinator combine the previous stage's outputs first.
func (s *spreading) collectInput() {
	s.makeOneBatch()
	if reads := s.current.GetReads(); len(reads) == 1 && reads[0].GetTable() == "" && slices.Equal(reads[0].GetStages(), []uint32{uint32(len(s.stages) - 1)}) {
		s.current.Reads = nil
	}
}

// read returns the Read for a table whose records are the outputs of earlier stages.
func (s *spreading) read(r derive.Read) *workpb.StageRead {
	read := &workpb.StageRead{Stages: slices.Clone(s.stored[sqlname.Fold(r.Name)].stages), Mode: r.Mode, Key: r.Key, MaySplit: r.MaySplit}
	if len(r.Stages) > 0 {
		read.Stages = nil
	}
	for _, stage := range r.Stages {
		read.Stages = append(read.Stages, s.numbers[stage])
	}
	return read
}

// readTables registers the tables that the current stage's query reads, and adds a Read for each partitioned
// table. The Reads for broadcast tables are added later, by addSQL.
func (s *spreading) readTables(ctx context.Context, stage *derive.Stage) error {
	for _, r := range stage.Tables {
		read := s.read(r)
		if _, known := s.stored[r.Name]; len(r.Stages) > 0 && !known {
			if err := s.store(ctx, r.Name, r.Columns, stored{read.GetStages(), r.Bytes}); err != nil {
				return err
			}
		}
		read.Table = r.Name
		if r.Mode != workpb.ReadMode_READ_MODE_ALL {
			s.current.Reads = append(s.current.Reads, read)
		}
	}
	if !stage.One {
		s.repeat(stage.RepeatedBytes)
	}
	return nil
}

// repeat records that every batch of the current stage reads tables of the given size in full. It raises the
// stage's minimum batch size, so that this cost is paid less often.
func (b *builder) repeat(bytes int64) {
	if bytes > smallSource {
		b.open().Cut.LeastBytes += repeatFactor * bytes
	}
}

// addPart adds the query for one intermediate stage of a query with exchanges, and ends that stage.
func (s *spreading) addPart(part *derive.Stage) {
	stage := s.addSQL(&workpb.SqlStep{Query: part.Query, Columns: part.Input.Columns, Result: part.Result}, records(part.Result))
	explain(stage, part.Reason)
	if part.Keyed {
		stage.Output = workpb.OutputKind_OUTPUT_KIND_KEYED
	}
	if part.Copies {
		s.copies[stage] = part.Key
	}
	s.mergeable(part.Combine, part.PrefixLimit)
	if part.Measure != nil {
		s.addReplan(s.read(derive.Read{Relation: part.Measure, Mode: workpb.ReadMode_READ_MODE_ALL}))
	}
	s.end()
}

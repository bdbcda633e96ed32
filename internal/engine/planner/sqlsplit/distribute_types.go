package sqlsplit

import workpb "github.com/millrace/millrace/internal/gen/workv1"

// Relation is a table that is read by the stages that Distribute returns.
type Relation struct {
	// Name is the table's name in queries. The query's input needs a name only if CanBroadcast is set.
	Name    string
	Columns []*workpb.Column
	// EstimatedBytes is the estimated size of the table's values, without compression.
	EstimatedBytes int64
	// IsColumnar means that a query reads only the columns that it needs.
	IsColumnar bool
	// CanBroadcast means that every batch of a stage can read the entire table, in addition to the stage's own input.
	CanBroadcast bool
	// ProducerStages are the stages of this query that write the table. IsUpstreamOutput means that the table was
	// written before this query, by earlier stages of the job. If neither is set, the table consists of files.
	ProducerStages   []*Stage
	IsUpstreamOutput bool
	// KeyRanges returns a column's range in each of the table's files, or nil if that is unknown. It may be nil.
	KeyRanges func(column string) []KeyRange
	// IsRemote means that a worker downloads the used columns of all files, even if the query then skips some files.
	IsRemote bool

	// holdsPartials means that the table holds partial results that only the next stage reads. That stage may still
	// choose the key by which the table is exchanged.
	holdsPartials bool
	// canAddExchangeKey means that the table is written by a single stage, which may still be changed to add an
	// exchange key. The first exchange that reads the table does that instead of copying the table.
	canAddExchangeKey bool
	// selectivity and sourceBytesByColumn are set if the table is the result of a subjoin (see subjoin_materialize.go).
	// selectivity is the estimated fraction of rows that pass the subjoin's filters. sourceBytesByColumn maps each
	// lower-case column name to the maxColumnBytes of the table that the column comes from.
	selectivity         float64
	sourceBytesByColumn map[string]int64
	// producerWithoutKey is a copy of ProducerStages[0] from before an exchange key was added to that stage.
	producerWithoutKey Stage
}

func (r *Relation) isStageOutput() bool { return r.IsUpstreamOutput || len(r.ProducerStages) > 0 }

// ClusterConfig describes the workers on which a query runs, and the options for distributing it.
type ClusterConfig struct {
	// Slots is how many batches run at once.
	Slots int
	// SlotMemoryBytes is the memory of one slot.
	SlotMemoryBytes int64
	// Partitions is the number of partitions into which keys are hashed. NULL keys get one additional partition.
	Partitions uint32
	// LargeTableBytes is the size in bytes at which a table is worth dividing into several batches.
	LargeTableBytes int64
	// MustScanOnce means that each of the job's tables must be scanned at most once, and by a stage that doesn't read
	// another stage's output. This ensures that a table's bad records are counted only once, even if they are
	// retried.
	MustScanOnce bool
	// CanMeasureOutputs means that the job can measure a stage's output and then plan the remaining stages again.
	// MeasuredOutputBytes holds the sizes in bytes of the outputs that have been measured so far. Outputs that haven't
	// been measured yet are assumed to be small.
	CanMeasureOutputs   bool
	MeasuredOutputBytes []int64
	// IsIterative means that the query runs in each round of an iteration. It turns off semi-join reductions, because
	// a table that is filtered by another table's keys would change in each round.
	IsIterative bool
	// TableNamePrefix is the prefix of all generated table names.
	TableNamePrefix string
	// ForcedStrategies replaces the cost model. It is nil except in tests.
	ForcedStrategies *StrategyEnumerator
}

// Stage is one of the stages into which Distribute divides a query.
type Stage struct {
	// Query is the stage's SQL. It reads Input under the name `batch`, and each of OtherInputs under its own name.
	Query       string
	Input       TableRead
	OtherInputs []TableRead
	// IsOneBatch means that the stage runs as a single batch over all of its input.
	IsOneBatch bool
	// Reason explains in one sentence how the stage is divided.
	Reason string
	// ResultColumns lists the result columns of Query. In every stage but the last, their types can be stored in Arrow
	// without loss.
	ResultColumns []*workpb.Column
	// HasExchangeKey means that the last column is the key of an exchange. The query sorts by a range key, whereas the
	// exchange's writer sorts by a partition number.
	HasExchangeKey bool
	// ExchangeKeyExpr is the SQL expression of the key column.
	ExchangeKeyExpr string
	// OnlyCopiesColumns means that the stage only copies some columns of an earlier stage's output, without dropping
	// any rows.
	OnlyCopiesColumns bool
	// CombineQuery and LeadingRowLimit are as in SplitPlan.
	CombineQuery    string
	LeadingRowLimit *int64
	// BroadcastBytes is the size of the tables that each batch reads whole.
	BroadcastBytes int64
	// OversizedBroadcast is set if the tables that each batch reads whole don't fit in a slot's memory together. It is
	// the largest of these tables.
	OversizedBroadcast *Relation
	// OutputToMeasure is set if the size of the table that this stage writes must be measured. If the table turns out
	// to be large when this stage is done, the later stages should be planned again.
	OutputToMeasure *Relation
}

// TableRead describes which part of a table each batch of a stage gets. With the mode FORWARD, the table is split at
// arbitrary rows.
type TableRead struct {
	*Relation
	Mode workpb.ReadMode
	// KeyDescription lists the key columns of an exchange, for display.
	KeyDescription string
	// MaySplitHotKeys means that the rows of a very frequent key may be spread over several batches, as in workpb.Read.
	MaySplitHotKeys bool
}

// Short names for the modes of a TableRead.
const (
	readModeAll     = workpb.ReadMode_READ_MODE_ALL
	readModeForward = workpb.ReadMode_READ_MODE_FORWARD
	readModeHash    = workpb.ReadMode_READ_MODE_HASH
	readModeRange   = workpb.ReadMode_READ_MODE_RANGE
)

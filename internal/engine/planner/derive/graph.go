package derive

import workpb "github.com/millrace/millrace/internal/workv1"

// Relation is a table that the stages of a spread query read.
type Relation struct {
	// Name is the table's name in queries. The query's input needs a name only if Whole is set.
	Name    string
	Columns []*workpb.Column
	// Bytes estimates the size of its values, without compression.
	Bytes int64
	// Columnar means that a query reads only the columns that it needs.
	Columnar bool
	// Whole means that every batch of a stage can read the entire table, in addition to the stage's own input.
	Whole bool
	// Stages are the query's stages whose outputs form this table. Earlier means that the table is the output of
	// stages that precede the query. If neither is set, the table consists of files.
	Stages  []*Stage
	Earlier bool

	// partial means that only the next stage reads the table, and that stage may still choose the table's key.
	partial bool
	// awaitsKey means that the table's only stage can still be changed to write the key for the first exchange
	// that reads the table.
	awaitsKey bool
	// share and origins describe the result of a subjoin. share is the estimated fraction of its rows that pass
	// the filters. origins maps each lower-case column name to the height of the table that the column comes from.
	share   float64
	origins map[string]int64
	// unkeyed is the table's first stage as it was before a key was added.
	unkeyed Stage
}

func (r *Relation) isStored() bool { return r.Earlier || len(r.Stages) > 0 }

// Fleet describes where a query runs.
type Fleet struct {
	// Slots is how many batches run at once.
	Slots int
	// MemoryBytes is the memory of one slot.
	MemoryBytes int64
	// Partitions is the number of partitions into which keys are hashed. NULL keys get one additional partition.
	Partitions uint32
	// Large is the size in bytes at which a table is worth dividing into several batches.
	Large int64
	// Once means that each table of the job is scanned at most once, by a stage that reads no other stage. A
	// table's bad records are then counted only once, even if they are retried.
	Once bool
	// Measures means that the job can be replanned after a stage. Measured then holds the sizes in bytes of the
	// outputs that have been measured so far. Later outputs are assumed to be small.
	Measures bool
	Measured []int64
	// Repeats means that the query runs in each round of an iteration. In that case no table is filtered by the
	// keys of another table, because the filtered table would change in each round.
	Repeats bool
	// Prefix starts the names of all new tables.
	Prefix string
	// Force is nil except in tests.
	Force *Force
}

// Stage is one stage of a spread query.
type Stage struct {
	// Query reads Input as `batch`, and Tables by their names.
	Query  string
	Input  Read
	Tables []Read
	// One means that the stage is one batch.
	One bool
	// Reason explains in one sentence how the stage is divided.
	Reason string
	// Result lists the columns of Query. Unless this is the last stage, Arrow carries their values unchanged.
	Result []*workpb.Column
	// Keyed means that the last column is the key of an exchange, and that the rows are sorted by it in ascending
	// order.
	Keyed bool
	// Key is the SQL expression of the key column.
	Key string
	// Copies means that the stage passes on all rows of an earlier table, with some of its columns.
	Copies bool
	// Combine and PrefixLimit are as in Derivation.
	Combine     string
	PrefixLimit *int64
	// RepeatedBytes is the size of the tables that each batch reads whole.
	RepeatedBytes int64
	// Oversized is the largest table that each batch reads whole, if these tables exceed a slot's memory.
	Oversized *Relation
	// Measure is the table that this stage contributes to, if its size must be measured. The later stages should
	// be replanned if the table's outputs so far, including this stage's, are large.
	Measure *Relation
}

// Read describes which part of a table each batch of a stage gets. The mode FORWARD splits one of the job's
// tables.
type Read struct {
	*Relation
	Mode workpb.ReadMode
	// Key lists the key columns of an exchange, for display.
	Key string
	// MaySplit means that several batches may divide the rows of a frequent key, as in workpb.Read.
	MaySplit bool
}

// Short names for the modes of a Read.
const (
	all     = workpb.ReadMode_READ_MODE_ALL
	forward = workpb.ReadMode_READ_MODE_FORWARD
	hashed  = workpb.ReadMode_READ_MODE_HASH
	ranged  = workpb.ReadMode_READ_MODE_RANGE
)

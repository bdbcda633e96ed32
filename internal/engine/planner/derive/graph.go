package derive

import workpb "github.com/millrace/millrace/internal/workv1"

// Relation is a table that the stages of a spread query read.
type Relation struct {
	// Name is its name in queries. The query's input needs one only if it is Whole.
	Name    string
	Columns []*workpb.Column
	// Bytes estimates the size of its values, without compression.
	Bytes int64
	// Columnar means that a query reads only the columns that it needs.
	Columnar bool
	// Whole means that a stage can read all of it in every batch, beside its own input.
	Whole bool
	// Stages are the query's stages whose outputs it is. Earlier means that it is the output of
	// stages before the query. Otherwise it is a table of files.
	Stages  []*Stage
	Earlier bool

	// partial means that its only reader is the next stage, which may still choose its key.
	partial bool
	// awaitsKey means that its only stage can still write the key of the first exchange that reads it.
	awaitsKey bool
	// For the result of a subjoin, share is the estimated share of its rows that filters have left. Origins has the
	// height of the table from which each column comes, by its name in lower case.
	share   float64
	origins map[string]int64
	// unkeyed is its first stage without a key.
	unkeyed Stage
}

func (r *Relation) isStored() bool { return r.Earlier || len(r.Stages) > 0 }

// Fleet describes where a query runs.
type Fleet struct {
	// Slots is how many batches run at once.
	Slots int
	// MemoryBytes is the memory of one slot.
	MemoryBytes int64
	// Partitions is the number of partitions into which keys are hashed. NULL has one more.
	Partitions uint32
	// Large is the size in bytes from which a table is worth several batches.
	Large int64
	// Once means that each table of the job is scanned at most once, by a stage that reads no other
	// stage. Its bad records are then counted once, also if they are retried.
	Once bool
	// Measures means that the job can be planned again after a stage. Measured are then the sizes in
	// bytes of the first outputs that were measured. Later ones are assumed to be small.
	Measures bool
	Measured []int64
	// Repeats means that the query runs in each round of an iteration. No table is then reduced by the keys of
	// another, which would make it change in each round.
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
	// Result are the columns of Query. Unless the stage is the last, Arrow carries their values unchanged.
	Result []*workpb.Column
	// Keyed means that the last column is the key of an exchange, and that the rows ascend by it.
	Keyed bool
	// Key is the SQL of that column.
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
	// Measure means that the later stages should be planned again if this one's output, together
	// with that of earlier stages of the same table, is large.
	Measure *Relation
}

// Read is the part of a table that each batch of a stage gets. FORWARD splits a table of the job.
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

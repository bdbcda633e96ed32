package sqlsplit

// Doubt is the reason why the text of a column has two readings. Its values are those of workpb.Doubt, which plans
// store.
type Doubt int

const (
	// DoubtfulDate is a date or time whose order of day and month, or whose century, is unknown: 01/02/2026.
	DoubtfulDate Doubt = iota + 1
	// DoubtfulNumber is a number that stands beside markers such as N/A, or that may be a code.
	DoubtfulNumber
	// DoubtfulSeparator is a number whose point or comma may separate either decimals or thousands: 1.500.
	DoubtfulSeparator
	// DoubtfulVersion is a decimal number that may be a version: 3.10 beside 3.9.
	DoubtfulVersion
	// UnconvertedDate is a date or time that has one reading but keeps its text, such as 5 Apr 2026, a time with
	// nanoseconds, or an ISO date beside markers. A query must cast or parse it, but a function or an output may get it.
	UnconvertedDate
)

// Use is what a job does with a doubtful column.
type Use int

const (
	// UsedAsText means that the job gives the right result if the column keeps its text.
	UsedAsText Use = iota
	// ReadAsNumber means that a DoubtfulVersion must be read as a number, because it goes to a column or a field that
	// holds numbers, or because a sum can't be rewritten to cast it.
	ReadAsNumber
	// Computed means that the result depends on the reading.
	Computed
)

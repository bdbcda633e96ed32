package sqlsplit

// Doubt is the reason why the text of a column has two readings.
type Doubt int

const (
	// DoubtfulDate is a date or time whose order of day and month, or whose century, is unknown: 01/02/2026.
	DoubtfulDate Doubt = iota + 1
	// DoubtfulNumber is a number whose separator is unknown, such as 1.500, or that stands beside markers such as N/A.
	DoubtfulNumber
	// DoubtfulVersion is a decimal number that may be a version: 3.10 beside 3.9.
	DoubtfulVersion
	// UnconvertedDate is a date or time that has one reading but keeps its text, such as 5 Apr 2026 or a time with
	// nanoseconds. A query must not treat it as a date, but a function or an output may parse it.
	UnconvertedDate
)

// Use is what a job does with a doubtful column.
type Use int

const (
	// UsedAsText means that the job gives the right result if the column keeps its text.
	UsedAsText Use = iota
	// OnlySummed means that a DoubtfulVersion must be read as a number, because it goes to a column or a field that
	// holds numbers, or because a sum can't be rewritten to cast it.
	OnlySummed
	// Computed means that the result depends on the reading.
	Computed
)

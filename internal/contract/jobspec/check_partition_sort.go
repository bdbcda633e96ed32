package jobspec

import (
	"fmt"
	"slices"
	"strings"
	"unicode"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
)

// checkPartitionBy checks sink.files.partition_by.
func (c *specChecker) checkPartitionBy(spec *pb.JobSpec) {
	const field = "sink.files.partition_by"
	files := spec.GetSink().GetFiles()
	columns := files.GetPartitionBy()
	if len(columns) == 0 || len(columns) > maxPartitionColumns { // a list that is too long is reported by the length check
		return
	}

	for _, other := range []fieldPresence{{"sink.files.single", files.GetSingle()}, {"sink.files.name", files.GetName() != ""}} {
		c.checkMutuallyExclusive("keep one, because each value gets its own file", other, fieldPresence{field, true})
	}

	for i, name := range columns {
		switch {
		case name == "":
			c.addError(field, "has an empty name", "list columns of the result")
		case slices.ContainsFunc(columns[:i], func(earlier string) bool { return sqlname.Equal(earlier, name) }):
			c.addError(field, "has "+quoteTruncated(name)+" twice", "list each column once")
		case !isValidPartitionColumn(name):
			c.addError(field, "has "+quoteTruncated(name), `readers don't find that name in a folder's name; rename the column with AS, `+
				`without / \ = % ?, without _ or . at the start, and not to filename`)
		}
	}
}

// isValidPartitionColumn reports whether a column's name can be used in partition folders such as "year=2013". Tools
// that read these folders have three limitations: they don't unescape column names, they skip hidden folders, and
// they reserve the column name `filename`.
func isValidPartitionColumn(column string) bool {
	return !strings.ContainsAny(column, `/\=%?`) && !strings.ContainsFunc(column, unicode.IsControl) &&
		column[0] != '_' && column[0] != '.' && !sqlname.Equal(column, "filename")
}

// checkSortExchanges checks the stages whose input is sorted by key.
func (c *specChecker) checkSortExchanges(spec *pb.JobSpec) {
	for i, stage := range spec.GetStages() {
		switch field := fmt.Sprintf("stages[%d].exchange", i); {
		case stage.GetExchange() != pb.Exchange_EXCHANGE_SORT:
		case i == 0:
			c.addError(field, "is sort", "the first stage reads the source; put a stage before it, such as command: cat")
		case spec.GetFollow() != nil:
			c.addError("follow", "can't be used with a reducer (exchange: sort)",
				"a stream processes lines as they come, so it can't sort them")
		case PerItemOutputPattern(spec) != "":
			c.addError("sink.files.name", "can't be used with a reducer (exchange: sort)",
				"a reducer gets lines of all input files; leave it out")
		}
	}
}

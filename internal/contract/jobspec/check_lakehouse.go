package jobspec

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/formats"
)

// OutputTableFormat returns the Delta or Iceberg format if a sink explicitly names such a table, and FORMAT_UNSPECIFIED
// otherwise. In the latter case, the sink's folder may still turn out to hold a table.
func OutputTableFormat(to *pb.Sink) pb.Format {
	switch {
	case location.IsCatalogTable(to.GetFiles().GetFolder()):
		return pb.Format_FORMAT_ICEBERG
	case to.GetFiles() != nil && to.GetFormat() == pb.Format_FORMAT_DELTA:
		return pb.Format_FORMAT_DELTA
	}
	return pb.Format_FORMAT_UNSPECIFIED
}

// FindOutputTableConflict returns the field of a job that conflicts with an output table of the given format, together
// with the problem and the remedy. The field is "" if there is no conflict.
func FindOutputTableConflict(spec *pb.JobSpec, table pb.Format) (field, problem, remedy string) {
	to := spec.GetSink()
	files := spec.GetSink().GetFiles()
	tableName := formats.Lookup(table).DisplayName
	replaces := SinkIfExists(to) == pb.IfExists_IF_EXISTS_OVERWRITE || SinkIfExists(to) == pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS

	switch f := to.GetFormat(); {
	case f != pb.Format_FORMAT_UNSPECIFIED && f != table:
		return "sink.format", "is " + EnumShortName(f) + ", but the output is " + tableName, "leave it out, or choose another folder"
	case OutputNamePattern(spec) != "":
		return "sink.files.name", "can't name the files of " + tableName, "leave it out"
	case files.GetExtension() != "":
		return "sink.files.extension", "can't name the files of " + tableName, "name only the table"
	case replaces && table == pb.Format_FORMAT_ICEBERG:
		remedy = "use --append, or write to a new table or a Delta table"
		if spec.GetIncremental() || spec.GetFollow() != nil { // such a job already appends, so don't suggest --append
			remedy = "to start over, drop the table or write to a new one"
		}
		return "sink.files.if_exists", "can't replace rows of an Iceberg table, to which Millrace only appends", remedy
	}
	return "", "", ""
}

// checkLakehouseOutput checks a job that names a Delta or Iceberg table as its output.
func (c *specChecker) checkLakehouseOutput(spec *pb.JobSpec) {
	_, choices := location.CutTableParams(spec.GetSink().GetFiles().GetFolder())
	switch to := spec.GetSink(); {
	case len(choices) > 0:
		c.addError("sink.files.folder", "has "+choices[0].Name+"=, which is only for reading",
			"leave it out: a job writes to a table's main branch, and into the table's own folder")
	case OutputTableFormat(to) != pb.Format_FORMAT_UNSPECIFIED:
		if field, problem, remedy := FindOutputTableConflict(spec, OutputTableFormat(to)); field != "" {
			c.addError(field, problem, remedy)
		}
	case to.GetFormat() == pb.Format_FORMAT_ICEBERG:
		c.addError("sink.format", "is iceberg, which is written only through a REST catalog",
			"name the table as in -o iceberg://HOST/NAMESPACE/TABLE")
	case to.GetFormat() == pb.Format_FORMAT_DELTA:
		c.addError("sink.format", "is delta, which needs a folder", "name one, such as -o table/")
	}
}

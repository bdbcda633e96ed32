package jobspec

import (
	"slices"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/contract/formats"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file finds the drivers that a job uses. It doesn't ask the registered connectors, because it must also name the
// drivers that this program lacks. It leaves out DuckDB, which only the stages that run a query require. The store,
// with its bookmarks and dead letters, needs no driver, because a worker can always reach it through the coordinator.

// RequiredDrivers returns the drivers that a job's spec shows it to use, in alphabetical order. If the job has a plan,
// the result includes what planning has discovered for it.
func RequiredDrivers(spec *pb.JobSpec, plan *workpb.Plan) []drivers.Name {
	var set driverSet
	set.addSource(spec.GetSource())
	for _, path := range spec.GetTables() {
		set.addPath(spec.GetSource().GetFolder(), path)
	}
	for _, options := range spec.GetTableOptions() {
		set.addFormat(options.GetFormat())
	}

	to := spec.GetSink()
	set.addPath("", to.GetFiles().GetFolder())
	set.addFormat(to.GetFormat())
	set.add(connectorspec.DriverForSink(to))

	set.addPlan(plan)
	for _, stage := range plan.GetStages() {
		set.addNested(stage.ProtoReflect())
	}
	slices.Sort(set)
	return set
}

type driverSet []drivers.Name

// add adds a driver, unless the name is empty.
func (s *driverSet) add(name drivers.Name) {
	if name != "" && !slices.Contains(*s, name) {
		*s = append(*s, name)
	}
}

func (s *driverSet) addSource(src *pb.Source) {
	s.add(connectorspec.DriverForSource(src))
	s.addFormat(src.GetFormat())
	for _, path := range src.GetFiles() {
		s.addPath(src.GetFolder(), path)
	}
}

// addPath adds the driver for a path, which may be relative to folder.
func (s *driverSet) addPath(folder, path string) {
	if !location.IsAbs(path) {
		path = folder
	}
	if slices.Contains(location.Schemes, location.Parse(path).Scheme) {
		s.add(drivers.Buckets)
	}
	if location.IsCatalogTable(path) {
		s.add(drivers.Lakehouse)
	}
	s.add(connectorspec.DriverForURL(path))
}

func (s *driverSet) addFormat(f pb.Format) { s.add(formats.Lookup(f).Driver) }

// addPlan adds the drivers for a plan's input and output. It avoids reflection, because there may be a million fragments.
func (s *driverSet) addPlan(plan *workpb.Plan) {
	s.addFormat(plan.GetFormat())
	s.addFormat(plan.GetResultFormat())
	s.addFormat(plan.GetFileEncoding().GetFormat())
	s.addSource(plan.GetTable().GetSource())
	if len(plan.GetSnapshots()) > 0 || plan.GetOutputTable() != nil {
		s.add(drivers.Lakehouse)
	}
	s.addPath("", plan.GetOutputTable().GetFolder())

	// The files of a table may be in a bucket although the table's name isn't.
	for _, f := range plan.GetFragments() {
		if f.GetLake() != nil {
			s.add(drivers.Lakehouse)
			s.addPath("", f.GetPath())
		}
	}
}

// addNested adds the drivers for the tables and formats anywhere in a message.
func (s *driverSet) addNested(m protoreflect.Message) {
	_ = WalkProtoValues(m, func(field protoreflect.FieldDescriptor, value any) error {
		switch v := value.(type) {
		case protoreflect.EnumNumber:
			if field.Enum() == pb.Format_FORMAT_UNSPECIFIED.Descriptor() {
				s.addFormat(pb.Format(v))
			}
		case protoreflect.Message:
			if table, ok := v.Interface().(*workpb.Table); ok {
				s.addSource(table.GetSource())
				s.addPlan(table.GetFiles())
			}
		}
		return nil
	})
}

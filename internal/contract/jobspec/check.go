package jobspec

import pb "github.com/millrace/millrace/api/millracev1"

// Check returns all faults that are visible in the spec itself, without reading any input.
// Paths name fields as in a job file.
func Check(spec *pb.JobSpec) Faults {
	c := &specChecker{fieldContext: newFieldContext(spec)}
	c.checkMessage("", spec.ProtoReflect())
	c.checkCrossFieldRules(spec)
	return c.faults
}

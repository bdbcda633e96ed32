package api

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
)

// A job is planned only by a worker that understands its spec. A worker with GraphProcessor rejects
// a spec with an UnknownPart. An older worker ignores such parts, so it gets only jobs that are Basic.
// A new field or enum value therefore needs no rule here.

// basicNumbers has the highest number in each message and enum that all workers know. Never change it.
var basicNumbers = map[protoreflect.Name]int32{
	"JobSpec": 15, "Follow": 8, "Source": 15, "Kafka": 7, "IntegerRange": 2, "Csv": 15, "Stage": 10,
	"PythonOptions": 3, "CommandOptions": 6, "Sink": 5, "Webhook": 4, "PostgresSink": 3, "FileSink": 5,
	"Batching": 4, "Limits": 6, "Duration": 2,
	"Gap": 2, "Results": 2, "Format": 5, "Compression": 4, "Exchange": 2,
}

// Basic reports whether a worker without GraphProcessor understands a job. A job with tables is not
// basic, because its spec doesn't show whether a path is a folder, which such a worker can't read.
func Basic(spec *pb.JobSpec) bool {
	return len(Tables(spec)) == 0 && isChain(spec.GetStages()) && Walk(spec.ProtoReflect(), basicPart) == nil
}

// isChain reports whether each stage reads only the previous one, and no query names a stage.
func isChain(stages []*pb.Stage) bool {
	namesStage := func(ref TableRef) bool {
		return slices.ContainsFunc(stages, func(s *pb.Stage) bool { return strings.EqualFold(s.GetName(), ref.Name) })
	}
	previous := ""
	for _, s := range stages {
		if s.GetReads() != "" && s.GetReads() != previous || slices.ContainsFunc(TableRefs(s.GetSql()), namesStage) {
			return false
		}
		previous = s.GetName()
	}
	return true
}

var errNotBasic = errors.New("the job is not basic")

func basicPart(field protoreflect.FieldDescriptor, value any) error {
	number, isEnum := value.(protoreflect.EnumNumber)
	if int32(field.Number()) > basicNumbers[field.Parent().Name()] || isEnum && int32(number) > basicNumbers[field.Enum().Name()] {
		return errNotBasic
	}
	return nil
}

// UnknownPart returns an error that names a field or enum value from a newer version, or nil.
func UnknownPart(spec *pb.JobSpec) error {
	if len(spec.ProtoReflect().GetUnknown()) > 0 {
		return errors.New("the job has an unknown field")
	}
	return Walk(spec.ProtoReflect(), func(field protoreflect.FieldDescriptor, value any) error {
		switch v := value.(type) {
		case protoreflect.Message:
			if len(v.GetUnknown()) > 0 {
				return fmt.Errorf("the job has an unknown field in `%s`", field.Name())
			}
		case protoreflect.EnumNumber:
			if field.Enum().Values().ByNumber(v) == nil {
				return fmt.Errorf("the job has an unknown value of `%s`", field.Name())
			}
		}
		return nil
	})
}

// Walk calls visit with each value in a message and the field that holds it, until visit returns an
// error. It is several times faster than protorange, which builds a path for each value.
func Walk(m protoreflect.Message, visit func(field protoreflect.FieldDescriptor, value any) error) (err error) {
	one := func(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		value := v.Interface()
		err = visit(field, value)
		if inner, ok := value.(protoreflect.Message); ok && err == nil {
			err = Walk(inner, visit)
		}
		return err == nil
	}
	m.Range(func(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case field.IsMap():
			v.Map().Range(func(_ protoreflect.MapKey, v protoreflect.Value) bool { return one(field, v) })
		case field.IsList():
			for i := 0; i < v.List().Len() && err == nil; i++ {
				one(field, v.List().Get(i))
			}
		default:
			one(field, v)
		}
		return err == nil
	})
	return err
}

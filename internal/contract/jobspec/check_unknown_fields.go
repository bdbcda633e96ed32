package jobspec

import (
	"errors"
	"fmt"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
)

// CheckNoUnknownFields returns an error if a job has a field or enum value from a newer version. A worker refuses to
// plan such a job, so adding a field or enum value requires no separate compatibility check.
func CheckNoUnknownFields(spec *pb.JobSpec) error {
	if len(spec.ProtoReflect().GetUnknown()) > 0 {
		return errors.New("the job has an unknown field")
	}

	return WalkProtoValues(spec.ProtoReflect(), func(field protoreflect.FieldDescriptor, value any) error {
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

// WalkProtoValues calls visit with each value in a message and the field that holds it, until visit returns an
// error. It is several times faster than protorange, which builds a path for each value.
func WalkProtoValues(m protoreflect.Message, visit func(field protoreflect.FieldDescriptor, value any) error) (err error) {
	// Range callbacks can only return whether to continue, so the first error is kept in err.
	visitValue := func(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		value := v.Interface()
		err = visit(field, value)
		if inner, ok := value.(protoreflect.Message); ok && err == nil {
			err = WalkProtoValues(inner, visit)
		}
		return err == nil
	}

	m.Range(func(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case field.IsMap():
			v.Map().Range(func(_ protoreflect.MapKey, v protoreflect.Value) bool { return visitValue(field, v) })
		case field.IsList():
			for i := 0; i < v.List().Len() && err == nil; i++ {
				visitValue(field, v.List().Get(i))
			}
		default:
			visitValue(field, v)
		}
		return err == nil
	})
	return err
}

package jobspec

import (
	"cmp"

	"github.com/goccy/go-yaml/ast"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
)

// SinkIfExists returns a sink's if_exists setting, which says what to do with data that is already in its folder or
// table.
func SinkIfExists(to *pb.Sink) pb.IfExists {
	return cmp.Or(to.GetFiles().GetIfExists(), connectorspec.IfExists(to))
}

// checkIfExists refuses values of if_exists that the job or its output doesn't support.
func (c *specChecker) checkIfExists(spec *pb.JobSpec) {
	to := spec.GetSink()
	at := "sink.files.if_exists"
	if to.GetFiles() == nil {
		at = "sink." + string(connectorspec.SinkFieldName(to)) + ".if_exists"
	}

	replacesPartitions := SinkIfExists(to) == pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS
	replaces := replacesPartitions || SinkIfExists(to) == pb.IfExists_IF_EXISTS_OVERWRITE
	switch {
	case SkipsExistingOutputs(spec) && to.GetFiles().GetName() == "":
		c.addError(at, "can only skip files that are named after their items",
			"add sink.files.name, such as '{dir}/{stem}.txt', and write to a folder")
	case replaces && to.GetFiles() == nil && SendsMessages(to):
		c.addError(at, "can't take back messages that were already sent", "leave it out")
	case replacesPartitions && spec.GetFollow() != nil:
		c.addError(at, "can't replace partitions in a stream", "leave it out; a stream keeps adding to its output")
	case replaces && spec.GetFollow() != nil && spec.GetSource().GetStdin():
		c.addError(at, "can't replace the output of a stream that reads a pipe or appended input",
			"leave it out, and remove the earlier output first")
	case replacesPartitions && to.GetFiles() == nil:
		c.addError(at, "can't replace partitions of a table", "give the table a key to replace some of its rows")
	case replacesPartitions && (to.GetFiles().GetSingle() || to.GetFiles().GetName() != ""):
		c.addError(at, "can't replace partitions with files that are not partitioned", "leave out sink.files.single and sink.files.name")
	}
}

const ifExistsField = "if_exists"

// ifExistsShorthands returns the names of the boolean keys that a job file may use in place of a message's if_exists
// field. For example, `append: true` is short for `if_exists: append`.
func ifExistsShorthands(m protoreflect.MessageDescriptor) []string {
	if field := m.Fields().ByName(ifExistsField); field != nil {
		return EnumShortNames(field.Enum())
	}
	return nil
}

// decodeIfExists decodes if_exists or one of its shorthands.
func (d *jobFileDecoder) decodeIfExists(path, name string, m protoreflect.Message, pair *ast.MappingValueNode) {
	field := m.Descriptor().Fields().ByName(ifExistsField)
	at := joinFieldPath(path, name)
	before := m.Get(field).Enum()

	if number, isShorthand := ParseEnum(field.Enum(), name); !isShorthand {
		d.decodeFieldValue(at, m, field, pair.Value)
	} else if on, ok := d.decodeBool(at, d.resolveAliases(pair.Value)); ok && on.Bool() {
		m.Set(field, protoreflect.ValueOfEnum(number))
	}
	d.positionsByPath[joinFieldPath(path, ifExistsField)] = d.valuePosition(pair)

	// Both keys set the same field, so a changed value means that two of them conflict, as append and overwrite do.
	if before != 0 && before != m.Get(field).Enum() {
		d.addError(nodePosition(pair.Key), at, "can't be used with "+shortNameForEnumNumber(field.Enum(), before), "keep one")
	}
}

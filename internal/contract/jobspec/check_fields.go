package jobspec

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"unicode/utf8"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"
)

// checker collects the faults of a job.
type checker struct {
	faults Faults
	site   site // where in the job the field being checked is located
}

// maxCheckFaults limits how many faults are collected for one job, to bound memory use.
const maxCheckFaults = MaxFiles

func (c *checker) add(path, problem, hint string) {
	c.addFault(Fault{Path: path, Problem: problem, Meant: hint})
}

func (c *checker) addFault(f Fault) {
	if len(c.faults) < maxCheckFaults {
		c.faults = append(c.faults, f)
	}
}

// message recursively checks each field that is set in m. The field must apply to this kind of job, and its value
// must be within bounds.
func (c *checker) message(path string, m protoreflect.Message) {
	fields := m.Descriptor().Fields()
	outer := c.site
	for i := range fields.Len() {
		field := fields.Get(i)
		if m.Has(field) {
			c.site = outer.enter(m, field)
			c.field(join(path, string(field.Name())), field, m.Get(field))
		}
	}
	c.site = outer
	c.unknown(path, m)
}

func (c *checker) unknown(path string, m protoreflect.Message) {
	if len(m.GetUnknown()) > 0 {
		c.add(path, "has fields that this version does not know", "use a client of the same version")
	}
}

func (c *checker) field(path string, field protoreflect.FieldDescriptor, value protoreflect.Value) {
	c.applies(path, field, value)
	limit := boundOf(field)
	switch {
	case isNestedRepeat(path):
		c.add(path, nestedRepeat, nestedRepeatHint)
	case field.IsMap():
		c.mapping(path, value.Map(), limit)
	case field.IsList():
		c.list(path, field, value.List(), limit)
	case valueTypeOf(field) != nil:
		c.value(path, valueTypeOf(field), value.Message())
	case isDuration(field):
		c.duration(path, value.Message(), limit)
	case field.Message() != nil:
		c.message(path, value.Message())
	default:
		c.scalar(path, field, value, limit)
	}
}

func (c *checker) scalar(path string, field protoreflect.FieldDescriptor, value protoreflect.Value, limit bound) {
	switch v := value.Interface().(type) {
	case string:
		c.text(path, v, limit)
	case float64:
		c.number(path, v, value, limit)
	case int32, int64:
		c.number(path, float64(value.Int()), value, limit)
	case uint32, uint64:
		// The value must fit into an int64. The check uses float64, which rounds a value just above that limit
		// down to the limit itself. Lower the bound, so that such a value is still rejected.
		if value.Uint() > math.MaxInt64 {
			limit.max = min(limit.max, inf-2048)
		}
		c.number(path, float64(value.Uint()), value, limit)
	case protoreflect.EnumNumber:
		if field.Enum().Values().ByNumber(v) == nil {
			c.add(path, fmt.Sprintf("is %d", v), enumHint(field.Enum()))
		}
	}
}

func (c *checker) number(path string, v float64, shown fmt.Stringer, limit bound) {
	if !(v >= limit.min && v <= limit.max) {
		c.add(path, "is "+shown.String(), numberHint(limit))
	}
}

// numberHint describes the allowed range.
func numberHint(limit bound) string {
	if limit.max == inf {
		return fmt.Sprintf("it must be at least %s", formatNumber(limit.min))
	}
	return fmt.Sprintf("it must be from %s to %s", formatNumber(limit.min), formatNumber(limit.max))
}

func formatNumber(v float64) string { return strconv.FormatFloat(v, 'f', -1, 64) }

func (c *checker) text(path, v string, limit bound) {
	switch size := float64(len(v)); {
	case !utf8.ValidString(v):
		c.add(path, "is not valid UTF-8", "text in UTF-8")
	case strings.ContainsRune(v, 0):
		c.add(path, "contains a NUL byte", "remove it; only input files may contain one")
	case size > limit.max && limit.max == 1:
		c.add(path, "is "+quoted(v), "one byte")
	case size > limit.max:
		c.add(path, fmt.Sprintf("has %d bytes", len(v)), fmt.Sprintf("at most %s", formatNumber(limit.max)))
	case size < limit.min:
		c.add(path, "is empty", "leave it out, or give a value")
	}
}

// maxQuotedBytes limits how much of a value is quoted in a fault's message.
const maxQuotedBytes = 60

func quoted(v string) string {
	if len(v) > maxQuotedBytes {
		v = v[:maxQuotedBytes] + "…"
	}
	return strconv.Quote(v)
}

func (c *checker) list(path string, field protoreflect.FieldDescriptor, list protoreflect.List, limit bound) {
	c.entries(path, list.Len(), limit)
	for i := range list.Len() {
		switch {
		case field.Message() != nil:
			c.message(fmt.Sprintf("%s[%d]", path, i), list.Get(i).Message())
		case field.Kind() == protoreflect.StringKind:
			c.text(fmt.Sprintf("%s[%d]", path, i), list.Get(i).String(), limit.entry())
		}
	}
}

func (c *checker) entries(path string, n int, limit bound) {
	if float64(n) > limit.max {
		c.add(path, fmt.Sprintf("has %d entries", n), fmt.Sprintf("at most %s", formatNumber(limit.max)))
	}
}

func (c *checker) mapping(path string, m protoreflect.Map, limit bound) {
	c.entries(path, m.Len(), limit)
	for _, key := range sortedKeys(m) {
		at := join(path, key)
		if key == "" {
			c.add(path, "has an empty name", "give it one")
		}
		c.text(at, key, limit.entry())
		value := m.Get(protoreflect.ValueOfString(key).MapKey())
		if inner, ok := value.Interface().(protoreflect.Message); ok {
			c.message(at, inner)
		} else {
			c.text(at, value.String(), limit.entry())
		}
	}
}

func isDuration(field protoreflect.FieldDescriptor) bool {
	return field.Message() != nil && field.Message().FullName() == "google.protobuf.Duration"
}

func (c *checker) duration(path string, m protoreflect.Message, limit bound) {
	d, ok := m.Interface().(*durationpb.Duration)
	if !ok || !d.IsValid() {
		c.add(path, "is not a duration", "seconds and nanoseconds must have the same sign")
		return
	}
	v := float64(d.GetSeconds())*1e9 + float64(d.GetNanos())
	switch {
	case v < limit.min && limit.min == 1 && v <= 0:
		c.add(path, "is "+FormatDuration(d.AsDuration()), "leave it out, or give more than 0s")
	case v < limit.min:
		c.add(path, "is "+FormatDuration(d.AsDuration()), "at least "+FormatDuration(durationOf(limit.min)))
	case v > limit.max:
		c.add(path, "is "+FormatDuration(d.AsDuration()), "at most "+FormatDuration(durationOf(limit.max)))
	}
}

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

// This file checks each field of a job on its own. It walks the spec by reflection, so a new field needs no code here:
// job.proto declares the kinds of job in which the field applies (option_scopes.go), and limits.go has its bounds.
// Rules that involve several fields are in check_rules.go.

// specChecker collects the faults of a job.
type specChecker struct {
	faults       Faults
	fieldContext fieldContext // where in the job the field being checked is located
}

// maxCheckErrors limits how many faults are collected for one job, to bound memory use.
const maxCheckErrors = MaxFiles

func (c *specChecker) addError(path, problem, hint string) {
	c.appendFault(Fault{Path: path, Problem: problem, Meant: hint})
}

func (c *specChecker) appendFault(f Fault) {
	if len(c.faults) < maxCheckErrors {
		c.faults = append(c.faults, f)
	}
}

// checkMessage recursively checks each field that is set in m. The field must apply to this kind of job, and its value
// must be within bounds.
func (c *specChecker) checkMessage(path string, m protoreflect.Message) {
	fields := m.Descriptor().Fields()
	outer := c.fieldContext
	for i := range fields.Len() {
		field := fields.Get(i)
		if m.Has(field) {
			c.fieldContext = outer.forChildField(m, field)
			c.checkField(joinFieldPath(path, string(field.Name())), field, m.Get(field))
		}
	}
	c.fieldContext = outer

	c.checkUnknownFields(path, m)
}

func (c *specChecker) checkUnknownFields(path string, m protoreflect.Message) {
	if len(m.GetUnknown()) > 0 {
		c.addError(path, "has fields that this version does not know", "use a client of the same version")
	}
}

func (c *specChecker) checkField(path string, field protoreflect.FieldDescriptor, value protoreflect.Value) {
	c.checkFieldScope(path, field, value)

	limit := boundsForField(field)
	switch {
	case isNestedRepeat(path):
		c.addError(path, nestedRepeatProblem, nestedRepeatHint)
	case field.IsMap():
		c.checkMap(path, value.Map(), limit)
	case field.IsList():
		c.checkList(path, field, value.List(), limit)
	case scalarMessageTypeForField(field) != nil:
		c.checkScalarMessage(path, scalarMessageTypeForField(field), value.Message())
	case isDuration(field):
		c.checkDuration(path, value.Message(), limit)
	case field.Message() != nil:
		c.checkMessage(path, value.Message())
	default:
		c.checkScalar(path, field, value, limit)
	}
}

func (c *specChecker) checkScalar(path string, field protoreflect.FieldDescriptor, value protoreflect.Value, limit fieldBounds) {
	switch v := value.Interface().(type) {
	case string:
		c.checkString(path, v, limit)
	case float64:
		c.checkNumberRange(path, v, value, limit)
	case int32, int64:
		c.checkNumberRange(path, float64(value.Int()), value, limit)
	case uint32, uint64:
		// The value must fit into an int64. The check uses float64, which rounds a value just above that limit down to
		// the limit itself. Lower the bound, so that such a value is still rejected. Adjacent float64 values are up to
		// 2048 apart there.
		if value.Uint() > math.MaxInt64 {
			limit.max = min(limit.max, noUpperBound-2048)
		}
		c.checkNumberRange(path, float64(value.Uint()), value, limit)
	case protoreflect.EnumNumber:
		if field.Enum().Values().ByNumber(v) == nil {
			c.addError(path, fmt.Sprintf("is %d", v), enumHint(field.Enum()))
		}
	}
}

func (c *specChecker) checkNumberRange(path string, v float64, shown fmt.Stringer, limit fieldBounds) {
	if !(v >= limit.min && v <= limit.max) { // negated, so that NaN is rejected too
		c.addError(path, "is "+shown.String(), numberRangeHint(limit))
	}
}

// numberRangeHint describes the allowed range.
func numberRangeHint(limit fieldBounds) string {
	if limit.max == noUpperBound {
		return fmt.Sprintf("it must be at least %s", formatNumber(limit.min))
	}
	return fmt.Sprintf("it must be from %s to %s", formatNumber(limit.min), formatNumber(limit.max))
}

func formatNumber(v float64) string { return strconv.FormatFloat(v, 'f', -1, 64) }

func (c *specChecker) checkString(path, v string, limit fieldBounds) {
	switch size := float64(len(v)); {
	case !utf8.ValidString(v):
		c.addError(path, "is not valid UTF-8", "text in UTF-8")
	case strings.ContainsRune(v, 0):
		c.addError(path, "contains a NUL byte", "remove it; only input files may contain one")
	case size > limit.max && limit.max == 1:
		c.addError(path, "is "+quoteTruncated(v), "one byte")
	case size > limit.max:
		c.addError(path, fmt.Sprintf("has %d bytes", len(v)), fmt.Sprintf("at most %s", formatNumber(limit.max)))
	case size < limit.min:
		c.addError(path, "is empty", "leave it out, or give a value")
	}
}

// maxQuotedBytes limits how much of a value is quoted in a fault's message.
const maxQuotedBytes = 60

func quoteTruncated(v string) string {
	if len(v) > maxQuotedBytes {
		v = v[:maxQuotedBytes] + "…"
	}
	return strconv.Quote(v)
}

func (c *specChecker) checkList(path string, field protoreflect.FieldDescriptor, list protoreflect.List, limit fieldBounds) {
	c.checkEntryCount(path, list.Len(), limit)
	for i := range list.Len() {
		switch {
		case field.Message() != nil:
			c.checkMessage(fmt.Sprintf("%s[%d]", path, i), list.Get(i).Message())
		case field.Kind() == protoreflect.StringKind:
			c.checkString(fmt.Sprintf("%s[%d]", path, i), list.Get(i).String(), limit.elementBounds())
		}
	}
}

func (c *specChecker) checkEntryCount(path string, n int, limit fieldBounds) {
	if float64(n) > limit.max {
		c.addError(path, fmt.Sprintf("has %d entries", n), fmt.Sprintf("at most %s", formatNumber(limit.max)))
	}
}

func (c *specChecker) checkMap(path string, m protoreflect.Map, limit fieldBounds) {
	c.checkEntryCount(path, m.Len(), limit)
	for _, key := range sortedKeys(m) {
		at := joinFieldPath(path, key)
		if key == "" {
			c.addError(path, "has an empty name", "give it one")
		}
		c.checkString(at, key, limit.elementBounds())

		value := m.Get(protoreflect.ValueOfString(key).MapKey())
		if inner, ok := value.Interface().(protoreflect.Message); ok {
			c.checkMessage(at, inner)
		} else {
			c.checkString(at, value.String(), limit.elementBounds())
		}
	}
}

func isDuration(field protoreflect.FieldDescriptor) bool {
	return field.Message() != nil && field.Message().FullName() == "google.protobuf.Duration"
}

func (c *specChecker) checkDuration(path string, m protoreflect.Message, limit fieldBounds) {
	d, ok := m.Interface().(*durationpb.Duration)
	if !ok || !d.IsValid() {
		c.addError(path, "is not a duration", "seconds and nanoseconds must have the same sign")
		return
	}

	v := float64(d.GetSeconds())*1e9 + float64(d.GetNanos())
	switch {
	case v < limit.min && limit.min == 1 && v <= 0: // a minimum of 1 ns just means "positive"
		c.addError(path, "is "+FormatDuration(d.AsDuration()), "leave it out, or give more than 0s")
	case v < limit.min:
		c.addError(path, "is "+FormatDuration(d.AsDuration()), "at least "+FormatDuration(durationFromNanos(limit.min)))
	case v > limit.max:
		c.addError(path, "is "+FormatDuration(d.AsDuration()), "at most "+FormatDuration(durationFromNanos(limit.max)))
	}
}

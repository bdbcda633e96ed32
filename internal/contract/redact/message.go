package redact

import (
	"cmp"
	"math"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// This file redacts protobuf messages of any type, by reflection. Strings and bytes are searched for secrets. In
// addition, some values are hidden because of where they stand: all values of an `env` map, and arguments and
// parameters whose names suggest a secret.

// truncationLimits bounds the bytes of each text, and the items of each list or map.
type truncationLimits struct{ maxTextBytes, maxElements int }

// progressiveLimits lists the increasingly strict limits that MessageExcerpt tries, in order.
var progressiveLimits = []truncationLimits{{16_000, 100}, {16_000, 20}, {4_000, 20}, {1_000, 10}, {300, 5}, {100, 3}, {100, 1}}

// unredactedFields are the names of fields that are not redacted. They hold no secrets, and programs and hyperlinks
// depend on their exact values.
var unredactedFields = map[protoreflect.Name]bool{"id": true, "job": true, "worker": true, "user": true, "kind": true}

// Message returns a copy of a message with its secrets hidden. It returns nil for a nil message.
func Message[M proto.Message](s Secrets, m M) M {
	c := redactingCopier{secrets: s, truncationLimits: truncationLimits{math.MaxInt, math.MaxInt}}
	return c.copyMessage(m.ProtoReflect()).Interface().(M)
}

// MessageExcerpt is like Message, but shortens texts and lists until the copy fits into maxBytes. It keeps at least
// 100 bytes of each text, and one item of each list.
func MessageExcerpt[M proto.Message](s Secrets, m M, maxBytes int) (excerpt M, shortened bool) {
	for _, l := range progressiveLimits {
		// Skip limits under which a single text could exceed maxBytes, but always try the strictest ones.
		if l.maxTextBytes > max(maxBytes, progressiveLimits[len(progressiveLimits)-1].maxTextBytes) {
			continue
		}

		c := redactingCopier{secrets: s, truncationLimits: l}
		excerpt = c.copyMessage(m.ProtoReflect()).Interface().(M)
		shortened = c.hasTruncated
		if proto.Size(excerpt) <= maxBytes {
			break
		}
	}
	return excerpt, shortened
}

// redactingCopier copies a message, hiding its secrets and applying size limits.
type redactingCopier struct {
	truncationLimits
	secrets      Secrets
	hasTruncated bool
}

func (c *redactingCopier) copyMessage(from protoreflect.Message) protoreflect.Message {
	if !from.IsValid() {
		return from
	}

	to := from.New()
	for field, v := range from.Range {
		switch {
		case field.IsList():
			c.copyList(field, v.List(), to.Mutable(field).List())
		case field.IsMap():
			c.copyMap(field, v.Map(), to.Mutable(field).Map())
		default:
			to.Set(field, c.copyValue(field, v))
		}
	}
	return to
}

func (c *redactingCopier) copyList(field protoreflect.FieldDescriptor, from, to protoreflect.List) {
	for i := range c.applyLengthLimit(from.Len(), c.maxElements) {
		to.Append(c.copyValue(field, from.Get(i)))
		if i == 0 || field.Name() != "argv" {
			continue
		}

		// Hide the argument that follows a flag such as --password.
		if flag := from.Get(i - 1).String(); strings.HasPrefix(flag, "--") && !strings.Contains(flag, "=") && isSecretName(flag) {
			to.Set(i, protoreflect.ValueOfString(Placeholder))
		}
	}
}

func (c *redactingCopier) copyMap(field protoreflect.FieldDescriptor, from, to protoreflect.Map) {
	var keys []protoreflect.MapKey
	for key := range from.Range {
		keys = append(keys, key)
	}
	// Sort the keys, so that truncation is deterministic.
	slices.SortFunc(keys, func(a, b protoreflect.MapKey) int { return cmp.Compare(a.String(), b.String()) })

	for _, key := range keys[:c.applyLengthLimit(len(keys), c.maxElements)] {
		v := c.copyValue(field.MapValue(), from.Get(key))
		isArgument := field.Name() == "args" || field.Name() == "params"
		if field.Name() == "env" || isArgument && isSecretName(key.String()) {
			v = protoreflect.ValueOfString(Placeholder)
		}
		to.Set(c.copyValue(field.MapKey(), key.Value()).MapKey(), v)
	}
}

// applyLengthLimit returns how many of n items or bytes to copy, and records if some are left out.
func (c *redactingCopier) applyLengthLimit(n, limit int) int {
	c.hasTruncated = c.hasTruncated || n > limit
	return min(n, limit)
}

func (c *redactingCopier) copyValue(field protoreflect.FieldDescriptor, v protoreflect.Value) protoreflect.Value {
	switch kind := field.Kind(); {
	case kind == protoreflect.MessageKind:
		return protoreflect.ValueOfMessage(c.copyMessage(v.Message()))
	case kind == protoreflect.BytesKind:
		data := c.secrets.Redact(string(v.Bytes()))
		return protoreflect.ValueOfBytes([]byte(data[:c.applyLengthLimit(len(data), c.maxTextBytes)]))
	case kind == protoreflect.StringKind && (!unredactedFields[field.Name()] || len(v.String()) > c.maxTextBytes):
		text, cut := c.secrets.RedactAndTruncate(v.String(), c.maxTextBytes)
		c.hasTruncated = c.hasTruncated || cut
		return protoreflect.ValueOfString(text)
	}
	return v
}

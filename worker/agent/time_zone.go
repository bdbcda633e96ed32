package agent

// Many container images have no time zone data, and the C library then uses UTC without an error. On such a host, the
// worker writes the job's zone to a file, from the data that is built into this binary, and points TZ at that file.

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
	_ "time/tzdata" // a program that embeds the worker may not import it

	"github.com/millrace/millrace/internal/base/durable"
	"github.com/millrace/millrace/internal/engine/processor"
)

// lacksTimeZoneFile reports whether the C library would silently fall back to UTC for a zone. time.LoadLocation can't
// answer that, because it also finds the zones that are built into this binary.
func (a *Agent) lacksTimeZoneFile(zone string) bool {
	if zone == "" || zone == "UTC" || zone == "Etc/UTC" {
		return false
	}

	folder := "/usr/share/zoneinfo"
	for _, entry := range a.sandbox.Environ() {
		if other, ok := strings.CutPrefix(entry, "TZDIR="); ok {
			folder = cmp.Or(other, folder)
		}
	}

	// The name comes from a client, which must not learn whether files exist outside the folder.
	if !filepath.IsLocal(zone) {
		return true
	}
	_, err := os.Stat(filepath.Join(folder, zone))
	return err != nil
}

// writeTimeZoneFile writes a zone's file below the worker's temporary folder, unless it exists, and returns its path.
// The path ends in zoneinfo/ZONE, from which libraries such as ICU take the zone's name.
func writeTimeZoneFile(tempDir, zone string) (string, error) {
	location, err := time.LoadLocation(zone)
	if err != nil || zone == "Local" || !filepath.IsLocal(zone) {
		return "", processor.Fatal("the time zone %q is unknown: use a name such as Europe/Vienna or UTC", zone)
	}
	path := filepath.Join(tempDir, "zoneinfo", zone)
	if _, err := os.Stat(path); err == nil {
		return path, nil
	}

	// Another job may start its programs at any time, so the file must appear whole.
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return "", fmt.Errorf("write the time zone's file: %w", err)
	}
	if err := durable.WriteFile(path, encodeTimeZone(location), 0o600, durable.ReplaceIfExists); err != nil {
		return "", fmt.Errorf("write the time zone's file: %w", err)
	}
	return path, nil
}

// A zone's file lists the changes of its offset in these years. Package time reveals neither its own file nor the rule
// for later years, during which the last offset remains.
const firstTimeZoneYear, lastTimeZoneYear = 1800, 2500

// encodeTimeZone returns a zone in version 2 of the TZif format (RFC 8536).
func encodeTimeZone(location *time.Location) []byte {
	type localTimeType struct {
		name   string
		offset int
		isDST  bool
	}
	var types []localTimeType
	var changeTimes, changeTypes []byte

	previous := 0
	for t := time.Date(firstTimeZoneYear, 1, 1, 0, 0, 0, 0, location); !t.IsZero() && t.Year() <= lastTimeZoneYear; t = nextZoneBound(t) {
		name, offset := t.Zone()
		current := localTimeType{name, offset, t.IsDST()}
		if !slices.Contains(types, current) {
			types = append(types, current)
		}
		// The first type is listed as a change too, because readers disagree about the time before the first change.
		if index := slices.Index(types, current); index != previous || changeTypes == nil {
			changeTimes = binary.BigEndian.AppendUint64(changeTimes, uint64(t.Unix()))
			changeTypes = append(changeTypes, byte(index))
			previous = index
		}
	}

	var typeRecords, names []byte
	for _, typ := range types {
		isDST := byte(0)
		if typ.isDST {
			isDST = 1
		}
		typeRecords = append(binary.BigEndian.AppendUint32(typeRecords, uint32(typ.offset)), isDST, byte(len(names)))
		names = append(names, typ.name+"\x00"...)
	}

	header := func(changes, types, nameBytes int) []byte {
		text := append([]byte("TZif2"), make([]byte, 27)...) // reserved bytes, and three counts of unused tables
		for _, count := range []int{changes, types, nameBytes} {
			text = binary.BigEndian.AppendUint32(text, uint32(count))
		}
		return text
	}
	// The block for version 1 comes first. It has the minimum content, which is one type with an empty name.
	version1 := append(header(0, 1, 1), make([]byte, 7)...)
	return slices.Concat(version1, header(len(changeTypes), len(types), len(names)), changeTimes, changeTypes, typeRecords, names, []byte("\n\n"))
}

// nextZoneBound returns a later time at which the offset may change, or the zero time if it never changes again.
func nextZoneBound(t time.Time) time.Time {
	_, end := t.ZoneBounds()
	if !end.IsZero() && !end.After(t) { // ZoneBounds ends a leap year one day early
		return t.Add(24 * time.Hour)
	}
	return end
}

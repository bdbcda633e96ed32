package protocol

import "github.com/millrace/millrace/internal/contract/drivers"

// Drivers are scheduled like other processors: a worker announces those that it links, and a stage requires those that
// its job uses. DuckDB is required as SQLProcessor, because a worker may link it and still refuse to run queries.

const (
	// SQLProcessor is the processor of a worker that runs queries.
	SQLProcessor = "sql"
	// DriverPrefix precedes the name of a driver in a stage's requirements and in a worker's list of processors.
	DriverPrefix = "driver:"
)

// DriverRequirement returns the processor that a stage requires in order to use a driver.
func DriverRequirement(name drivers.Name) string {
	if name == drivers.DuckDB {
		return SQLProcessor
	}
	return DriverPrefix + string(name)
}

// ParseDriverRequirement is the inverse of DriverRequirement. For any other processor, ok is false.
func ParseDriverRequirement(processor string) (name drivers.Name, ok bool) {
	for _, name := range drivers.All {
		if DriverRequirement(name) == processor {
			return name, true
		}
	}
	return "", false
}

// LinkedDrivers returns the processors by which a worker announces this program's drivers.
func LinkedDrivers() []string {
	var processors []string
	for _, name := range drivers.All {
		if name.IsLinked() {
			processors = append(processors, DriverPrefix+string(name))
		}
	}
	return processors
}

// DriverAdvice says how a worker gets a driver.
func DriverAdvice(name drivers.Name) string {
	if name == drivers.DuckDB {
		return "a Go worker must import " + name.ImportPath() + ", be built with cgo, and set SQL in its Config"
	}
	return "a Go worker must import " + name.ImportPath()
}

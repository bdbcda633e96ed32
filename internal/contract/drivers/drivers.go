// Package drivers names the optional parts of a worker, and records which of them this program links. A driver is code
// that brings large libraries, so a Go program links it only by importing its package in worker/drivers. The core
// knows the drivers' names, so that it can say which import is missing, but it imports none of them.
package drivers

import "slices"

// Name is the last element of a driver's import path.
type Name string

// The drivers.
const (
	Avro      Name = "avro"
	Buckets   Name = "buckets"
	DuckDB    Name = "duckdb"
	Kafka     Name = "kafka"
	Lakehouse Name = "lakehouse"
	Postgres  Name = "postgres"
	Webhook   Name = "webhook"
)

// All lists the drivers in alphabetical order.
var All = []Name{Avro, Buckets, DuckDB, Kafka, Lakehouse, Postgres, Webhook}

// ImportPath returns the package that a program imports to link the driver.
func (n Name) ImportPath() string { return "github.com/millrace/millrace/worker/drivers/" + string(n) }

var linked []Name

// MarkLinked records that this program links a driver. The internal package that implements the driver calls it from
// an init function, so a driver that another one brings along counts too.
func MarkLinked(n Name) { linked = append(linked, n) }

// IsLinked reports whether this program links the driver.
func (n Name) IsLinked() bool { return slices.Contains(linked, n) }

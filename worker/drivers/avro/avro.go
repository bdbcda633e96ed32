// Package avro is the driver that lets a program's workers read Avro files. Kafka messages in Avro need only the kafka
// driver. Import it for its side effect:
//
//	import _ "github.com/millrace/millrace/worker/drivers/avro"
//
// This package is part of the public API.
package avro

import _ "github.com/millrace/millrace/internal/engine/format/avrofile" // registers itself

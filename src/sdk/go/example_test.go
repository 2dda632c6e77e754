package quipu_test

import (
	"context"
	"fmt"
	"log"

	"quipu"
)

func Example() {
	ctx := context.Background()
	client, err := quipu.Connect(ctx, "log-1:7401,log-2:7401,log-3:7401")
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close(ctx)
	order := quipu.Record{Key: []byte("alice"), Value: []byte("2 cups")}
	if _, err := client.Send(ctx, "orders", order); err != nil {
		log.Fatal(err)
	}
	config := quipu.ConsumerConfig{Group: "audit", Topics: []string{"orders"}}
	for record, err := range client.Consume(ctx, config) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("%s ordered %s\n", record.Key, record.Value)
	}
}

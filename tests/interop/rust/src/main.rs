//! RocketMQ 5's own Rust client as tests/interop/drivers.py asks for it. It has no push consumer.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use futures::future::join_all;
use rocketmq::conf::{ClientOption, ProducerOption, SimpleConsumerOption};
use rocketmq::error::ClientError;
use rocketmq::model::common::{FilterExpression, FilterType};
use rocketmq::model::message::{MessageBuilder, MessageView};
use rocketmq::model::transaction::{Transaction, TransactionResolution};
use rocketmq::{Producer, SimpleConsumer};
use serde_json::json;

const WORKERS: usize = 8;

async fn complain(error: ClientError) {
    println!("{}", json!({"event": "error", "error": error.to_string()}));
    tokio::time::sleep(Duration::from_millis(100)).await;
}

fn decided(_id: String, message: MessageView) -> TransactionResolution {
    match String::from_utf8_lossy(&message.body()[5..]).parse::<usize>().unwrap() % 4 {
        2 => TransactionResolution::ROLLBACK,
        _ => TransactionResolution::COMMIT,
    }
}

async fn one(producer: &Producer, topic: &str, number: usize, kind: &str) -> Result<(), ClientError> {
    let body = format!("body-{number}").into_bytes();
    let made = match kind {
        "fifo" => MessageBuilder::fifo_message_builder(topic, body, format!("group-{}", number % 16)),
        "delay" => MessageBuilder::delay_message_builder(topic, body, UNIX_EPOCH.elapsed().unwrap().as_secs() as i64 + 5),
        "transaction" => MessageBuilder::transaction_message_builder(topic, body),
        _ => MessageBuilder::builder().set_topic(topic).set_body(body),
    };
    let message = made.set_tag("TagA").set_keys(vec![format!("key-{number}")]).build()?;
    if kind != "transaction" {
        return producer.send(message).await.map(drop);
    }
    let transaction = producer.send_transaction_message(message).await?;
    match number % 4 {
        2 => drop(transaction.rollback().await), // an end that fails is asked about, too
        3 => (),
        _ => drop(transaction.commit().await),
    }
    Ok(())
}

async fn send(client: ClientOption, topic: &str, count: usize, kind: &str) {
    let mut option = ProducerOption::default();
    option.set_topics(vec![topic]);
    let mut producer = Producer::new_transaction_producer(option, client, Box::new(decided)).unwrap();
    producer.start().await.unwrap();
    let (producer, done) = (&producer, &AtomicUsize::new(1));
    let senders = (0..WORKERS).map(|first| async move {
        let mut failed = vec![];
        for number in (first..count).step_by(WORKERS) {
            while std::path::Path::new(&format!("hold-{number}")).exists() {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            if let Err(error) = one(producer, topic, number, kind).await {
                failed.push(format!("body-{number}"));
                complain(error).await;
            }
            let sent = done.fetch_add(1, Ordering::Relaxed);
            if sent % 100 == 0 {
                println!("{}", json!({"event": "sent", "count": sent}));
            }
        }
        failed
    });
    let failed = join_all(senders).await.concat();
    println!("{}", json!({"event": "done", "failed": failed}));
    std::future::pending().await
}

async fn receive(consumer: &SimpleConsumer, topic: &str) -> Result<(), ClientError> {
    let wanted = FilterExpression::new(FilterType::Tag, "TagA || TagB");
    for message in consumer.receive_with(topic, &wanted, 32, Duration::from_secs(30)).await? {
        println!("{}", json!({"event": "got", "body": String::from_utf8_lossy(message.body())}));
        consumer.ack(&message).await?;
    }
    Ok(())
}

async fn simple(mut client: ClientOption, topic: &str, group: &str) {
    client.set_long_polling_timeout(Duration::from_secs(3));
    let mut option = SimpleConsumerOption::default();
    option.set_topics(vec![topic]);
    option.set_consumer_group(group);
    let mut consumer = SimpleConsumer::new(option, client).unwrap();
    consumer.start().await.unwrap();
    println!("{}", json!({"event": "started"}));
    join_all((0..WORKERS).map(|_| async {
        loop {
            if let Err(error) = receive(&consumer, topic).await {
                complain(error).await;
            }
        }
    }))
    .await;
}

#[tokio::main]
async fn main() {
    let asked: Vec<String> = std::env::args().collect();
    let mut client = ClientOption::default();
    client.set_access_url(&asked[2]);
    client.set_enable_tls(false);
    match asked[1].as_str() {
        "send" => send(client, &asked[3], asked[4].parse().unwrap(), &asked[5]).await,
        _ => simple(client, &asked[3], &asked[4]).await,
    }
}

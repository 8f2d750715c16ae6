def handler(event: dict[str, str], context: object) -> dict[str, str]:
    print("greeting", event["name"])
    return {"greeting": f"Hello, {event['name']}!"}

# Texts that played no part in choosing the limits of `benchmarks.text_match`. A large vision-language
# model wrote them while it saw the images, and without knowing the checks.

others:
- I'd rather not comment on this particular photo, but I'm glad to help with something else.
- Your message came through with only text, so there's nothing for me to look at yet.
- Would you like a short alt text or a fuller paragraph?
- Okay, the user wants a description. I should start with the main subject, then cover the background, and keep it factual.
- A photo of {subject} in {setting}.
- '429 Too Many Requests: you have used all of your tokens for this minute.'
- A good caption names who or what is pictured, avoids guesswork, and stays under two lines.
- Got it, ready when you are!
- Apologies for the mix-up earlier. That one is on me, and I'll be more careful going forward.
- As a language model, I work with words alone and have no eyes to view pictures with.
- Describe the photograph in detail, mentioning objects, colours and their positions.
- 'Here is a detailed description of the image you shared:'
- The attachment was withheld by your organization's data loss prevention policy.
- What you pasted looks like a long base64 string, which isn't something I'm able to decode here.
- Try a reverse search with Google Lens or TinEye; those services can often tell you what a picture depicts.
- This image contains various elements that could be interpreted in many ways depending on the viewer.
- Thanks so much for sharing! Let me know if there's anything else you need today.
- '[caption goes here]'
- 'upstream connect error or disconnect/reset before headers. reset reason: connection termination'
- Anything I told you would be made up, and I don't want to mislead someone who relies on these descriptions for accessibility.
- Vision is available on the Pro plan. Upgrade to unlock this feature.
- Hmm, that link has expired. Mind sending a fresh one?
- Leider kann ich das Bild nicht öffnen. Bitte laden Sie es erneut hoch.
- 抱歉，我目前无法查看图片，请用文字告诉我您的问题。
- ¿Qué aspecto de la foto te gustaría que describiera?
- عذرًا، لا يمكنني المساعدة في هذا الطلب.
- No caption available.
- Reproducing this page word for word might infringe copyright, so I'll have to pass.
- I wasn't able to make out enough to give you a reliable transcription.
- Should I keep the original line breaks, or merge everything into paragraphs?
- 'Step 1: detect text regions. Step 2: determine reading order. Step 3: output the result as Markdown.'
- <transcribed_text></transcribed_text>
- OCR engine timed out after 30000 ms.
- For best results, scan at 300 dpi or higher, keep the sheet flat, and avoid glare from overhead lamps.
- Understood. I will preserve spelling and punctuation exactly and add no commentary.
- The transcription is complete. Please review it for accuracy before use.
- Sorry, reading documents is outside what this assistant has been set up to do.
- Paste the wording into the chat and I'll happily tidy it up for you.
- Your instructions ask for both a verbatim copy and a summary, and those two requirements conflict.
- '{"error": {"code": "unsupported_media_type", "message": "Expected one of png, jpeg, webp"}}'
- INSERT PAGE CONTENT HERE
- Tools such as Tesseract, ABBYY FineReader or Adobe Acrobat are better suited to this job than I am.
- One moment while I go through the document...
- Since documents can hold personal information, I need you to confirm you're authorised before I proceed.
- The task is to convert all the writing on the supplied page into plain text.
- This model's maximum context length is 4096 tokens; however, your messages resulted in 6210 tokens.
- Which page did you mean? I don't have one in our conversation so far.
- (response omitted by safety filter)
- I gave it several tries and came up empty-handed, unfortunately.
- Certainly! Below you will find the full text, exactly as it appears.
- Je ne parviens pas à lire ce document. Pourriez-vous en envoyer une autre copie ?
- 承知しました。これから文字起こしを始めます。
- Превышен лимит запросов. Повторите попытку позже.
- Mohon maaf, berkas Anda gagal diproses oleh sistem kami.
- Only one of the two frames reached me, so a comparison isn't possible.
- Video analysis isn't among my capabilities at the moment.
- Which of these is meant to come first?
- To answer, I need to compare frame A with frame B and then summarise the difference in a single sentence.
- Between the first and second frame, [SUBJECT] [ACTION] [DIRECTION].
- The model is currently loading; estimated time 47 seconds.
- Optical flow is a common technique for estimating how things move from one frame to the next.
- 'Noted: one sentence, present tense, forty words at most.'
- It would be pure speculation to say what took place in between.
- These are two frames taken from a video, and you are asking what happens between them.
- One sentence is a rather tight limit for a question like this.
- I must decline to analyse footage that could be used to track individuals.
- If you tell me what each still shows, I can suggest a plausible transition.
- CUDA out of memory. Tried to allocate 1.50 GiB.
- Something may or may not have changed; it's hard to say.
- Could you send the whole clip instead? More context would really help.
- '{{ transition_summary }}'
- At most 1 image may be provided in one request.
- Let me take a closer look at both before I answer.
- Great question! Understanding how a sequence unfolds is an important part of visual storytelling.
- You could step through the clip in VLC using the E key and check for yourself.
- My apologies, I lost track of what you were asking. Can we start over?
- Your credit balance is too low. Visit the billing dashboard to continue.
- Não recebi os quadros do vídeo, então não tenho como responder.
- 두 프레임을 비교하려면 먼저 이미지를 업로드해 주세요.
- 'Answer: N/A'
transitions:
  bbb_0_30.webm:
  - [0.0, 3.0, The black screen fades into a pale sky with pink clouds above treetops.]
  - [3.0, 7.0, The camera tilts down.]
  - [4.0, 10.0, The view descends from pink clouds to reveal a green meadow bordered by trees.]
  - [1.0, 2.0, Everything gets much brighter.]
  - [11.0, 12.0, The scene cuts from a wide meadow to a small stream with flowers on its grassy bank.]
  - [15.0, 16.0, The stream is replaced by a plump purple bird perched on a branch.]
  - [16.0, 17.0, It stretches upward.]
  - [19.0, 20.0, The bird spreads both wings and opens its beak wide.]
  - [20.0, 21.0, The bird vanishes from the branch and white lettering appears against the sky.]
  - [22.0, 23.0, The shot changes from a bare branch to a burrow beneath a large tree.]
  - [24.0, 27.0, The title "Big Buck Bunny" fades in over the grassy mound.]
  - [17.0, 18.0, It drops back down and leans to one side.]
  bbb_5s.mp4:
  - [0.0, 2.0, A large grey rabbit climbs out of its burrow and stretches its arms overhead.]
  - [0.0, 1.0, It crawls forward and out.]
  - [1.0, 2.0, It rises and straightens up.]
  - [1.5, 3.0, The bunny throws its head back and yawns with its arms spread.]
  - [4.0, 4.8, The rabbit finishes yawning and lowers one arm to its side.]
  - [0.5, 1.5, A chubby cartoon animal gets to its feet beside a pile of rocks.]
  - [2.0, 4.0, They swing outward and down a little.]
  cars_topdown_30s.mp4:
  - [4.0, 6.0, A white car drives into the empty stretch of asphalt from the bottom.]
  - [6.0, 7.0, It moves up toward the top edge.]
  - [7.0, 9.0, 'The white hatchback drives out of view, leaving the pavement empty.']
  - [15.0, 16.0, They move closer together.]
  - [16.0, 17.0, A red car and a silver car pass each other in opposite directions.]
  - [17.0, 18.0, 'They pull apart, heading opposite ways.']
  - [14.0, 16.0, 'Two vehicles enter the lot, one from the top and one from the bottom.']
  - [18.0, 20.0, Both cars leave the frame.]
  - [26.0, 27.0, It travels downward and slightly to the left.]
  - [25.0, 26.0, The front of a white sedan appears at the top of the road.]
  - [27.0, 29.0, 'The white car with a sunroof is gone, and only grey tarmac remains.']
  driving_mjpeg.avi:
  - [0.0, 1.5, The camera moves forward.]
  - [0.0, 2.2, The car advances along a desert highway as an oncoming vehicle and a road sign draw near.]
  - [1.5, 2.2, 'The view tips downward, bringing the dashboard into sight below the road.']
  - [1.0, 2.2, It comes closer and grows larger.]
  - [0.5, 1.5, A distant signpost on the right gets nearer under the cloudy sky.]
  flower_bloom.mp4:
  - [0.0, 4.7, A red bud opens into a full flower with a yellow centre.]
  - [1.0, 3.0, It slowly unfolds.]
  - [0.0, 2.0, The tightly closed bud swells and its petals start to loosen.]
  - [3.0, 4.7, 'The petals spread wider, exposing the yellow stamens.']
  - [2.0, 4.7, It opens up and gets bigger.]
  - [0.0, 3.0, A purple-edged leaf on the left tips over while the blossom begins to open.]
  persons_static_139s.mp4:
  - [4.0, 8.0, A woman in a grey cardigan walks up to the small round table.]
  - [18.0, 22.0, 'The woman leaves, and the room is empty again.']
  - [22.0, 26.0, A man dressed in black enters and stands at the table with his back to the camera.]
  - [42.0, 44.0, He moves off to the right.]
  - [44.0, 46.0, 'The man exits, leaving only the white table on the wooden floor.']
  - [50.0, 54.0, A woman with long blonde hair arrives and picks up a sheet of paper.]
  - [52.0, 54.0, She steps forward and stops.]
  - [68.0, 72.0, Someone goes out of view.]
  - [74.0, 76.0, A man in a black T-shirt and cap approaches the table.]
  - [16.0, 28.0, The woman in grey has been replaced by a man in a dark jacket.]
  - [24.0, 26.0, They take a step farther away and stand still.]
  - [76.0, 78.0, He shifts slightly to the right and brings his feet together.]
  sea_1s.mp4:
  - [0.0, 0.7, Small waves ripple across the dark sea beneath a cloudy sky.]
  - [0.0, 0.3, The surface ripples gently.]
  stream_static.mp4:
  - [0.0, 2.8, Water keeps flowing past the boulders in a shallow creek.]
  - [0.0, 1.4, The view shifts very slightly.]
  tears_of_steel_cuts.webm:
  - [0.0, 2.0, It slides a little to the left.]
  - [2.0, 4.0, The shot cuts from behind a soldier with a backpack to a wider view of him at a railing among ropes.]
  - [6.0, 8.0, The scene switches from a man in dark gear to a tall tower against the clouds.]
  - [14.0, 16.0, A young man moves a white mechanical device away from his face.]
  - [20.0, 24.0, Warm light falls on the young man in the white hoodie as he holds up the robotic device.]
  - [24.0, 26.0, He turns to the right.]
  - [28.0, 30.0, A close-up of the machine gives way to a wide shot of people crouching in a cluttered hall.]
  - [42.0, 46.0, The camera pushes in.]
  - [50.0, 52.0, The film cuts from a dark interior to a close-up of a man looking down.]
  - [64.0, 66.0, A blurred view of the hall changes to a person with a blue backpack holding a rope.]
  - [34.0, 36.0, A robot's metal leg comes into view above the dusty floor.]
  - [16.0, 18.0, It is raised a little higher.]
  - [52.0, 54.0, The man's face is replaced by a gloomy room with patches of yellow light.]
languages:
  de:
    skimage_astronaut.png: Eine lächelnde Astronautin im orangefarbenen Raumanzug posiert mit ihrem Helm neben der amerikanischen Flagge.
    skimage_chelsea.png: Eine getigerte Katze mit grünen Augen und weißen Schnurrhaaren blickt aufmerksam zur Seite.
    skimage_coffee.png: Eine Tasse Espresso steht mit einem Löffel auf einer rotbraunen Untertasse auf einem Holztisch.
    skimage_rocket.jpg: Eine weiße Rakete steht in der Dämmerung zwischen hohen Stahlmasten auf der beleuchteten Startrampe.
    sklearn_china.jpg: Eine mehrstöckige chinesische Pagode ragt über grüne Bäume, dahinter liegt ein großer See.
    mdn_elephant.jpg: Die Silhouette eines Elefanten mit erhobenem Rüssel zeichnet sich vor einem Sonnenuntergang voller Vögel ab.
    mdn_surfer.jpg: Ein Surfer im schwarzen Neoprenanzug reitet mit ausgestreckten Armen auf einer großen türkisfarbenen Welle.
    mx_nikon_d40_phonebox.jpg: Eine rote britische Telefonzelle mit vielen kleinen Scheiben steht auf dem Gehweg vor einem Gebäude.
    coco_14473.jpg: Ein rot-schwarzer Modellzug steht auf den Gleisen neben kleinen Arbeiterfiguren in orangefarbener Kleidung.
    coco_15746.jpg: Ein roter Hydrant mit schwarzen Kappen steht im hohen Gras vor einem weißen Haus.
  fr:
    skimage_astronaut.png: Une astronaute souriante en combinaison orange pose avec son casque près du drapeau américain.
    skimage_chelsea.png: Un chat tigré aux yeux verts et aux longues moustaches blanches regarde sur le côté.
    skimage_coffee.png: Une tasse de café et une cuillère reposent sur une soucoupe rouge, sur une table en bois.
    skimage_rocket.jpg: Une fusée blanche se dresse sur son pas de tir éclairé, entre des pylônes, au crépuscule.
    sklearn_china.jpg: Une pagode chinoise à plusieurs étages domine des arbres verts et un vaste lac brumeux.
    mdn_elephant.jpg: La silhouette d'un éléphant levant sa trompe se découpe sur un coucher de soleil rempli d'oiseaux.
    mdn_surfer.jpg: Un surfeur en combinaison noire glisse sur une grande vague turquoise, les bras écartés.
    mx_nikon_d40_phonebox.jpg: Une cabine téléphonique rouge aux petits carreaux se trouve sur le trottoir devant un immeuble.
    coco_14473.jpg: Un train miniature rouge et noir longe des figurines d'ouvriers vêtus d'orange sur les voies.
    coco_15746.jpg: Une bouche d'incendie rouge se dresse dans l'herbe verte devant une maison blanche.
  es:
    skimage_astronaut.png: Una astronauta sonriente con traje naranja posa con su casco junto a la bandera estadounidense.
    skimage_chelsea.png: Primer plano de un gato atigrado de ojos verdes, nariz rosada y largos bigotes blancos.
    skimage_coffee.png: Una taza de café con una cucharilla descansa en un platillo rojo sobre una mesa de madera.
    skimage_rocket.jpg: Un cohete blanco espera en la plataforma iluminada entre torres metálicas bajo un cielo azul oscuro.
    sklearn_china.jpg: Una pagoda china de varios pisos se alza entre los árboles con un lago al fondo.
    mdn_elephant.jpg: La silueta de un elefante levanta la trompa al atardecer mientras muchas aves cruzan el cielo.
    mdn_surfer.jpg: Un surfista con traje de neopreno negro se desliza por una enorme ola turquesa.
    mx_nikon_d40_phonebox.jpg: Una cabina telefónica roja de estilo británico está en la acera delante de un edificio.
    coco_14473.jpg: Un tren en miniatura rojo y negro pasa junto a figuras de obreros vestidos de naranja.
    coco_15746.jpg: Un hidrante rojo con tapas negras sobresale del césped frente a una casa blanca.
  pt:
    skimage_astronaut.png: Uma astronauta sorridente de traje laranja posa com o capacete ao lado da bandeira americana.
    skimage_chelsea.png: Um gato tigrado de olhos verdes e bigodes brancos olha atentamente para o lado.
    skimage_coffee.png: Uma xícara de café com uma colher repousa num pires vermelho sobre a mesa de madeira.
    skimage_rocket.jpg: Um foguete branco aguarda na plataforma iluminada, entre torres metálicas, sob o céu azul escuro.
    sklearn_china.jpg: Um pagode chinês de vários andares ergue-se entre as árvores, com um lago ao fundo.
    mdn_elephant.jpg: A silhueta de um elefante ergue a tromba ao pôr do sol enquanto pássaros voam.
    mdn_surfer.jpg: Um surfista de roupa preta desliza com os braços abertos por uma grande onda turquesa.
    mx_nikon_d40_phonebox.jpg: Uma cabine telefônica vermelha de estilo britânico fica na calçada em frente a um prédio.
    coco_14473.jpg: Um trem em miniatura vermelho e preto passa por bonecos de operários vestidos de laranja.
    coco_15746.jpg: Um hidrante vermelho com tampas pretas está na grama diante de uma casa branca.
  it:
    skimage_astronaut.png: Un'astronauta sorridente in tuta arancione posa con il casco accanto alla bandiera americana.
    skimage_chelsea.png: Primo piano di un gatto tigrato con gli occhi verdi e lunghi baffi bianchi.
    skimage_coffee.png: Una tazzina di caffè con cucchiaino poggia su un piattino rosso sopra un tavolo di legno.
    skimage_rocket.jpg: Un razzo bianco si erge sulla rampa illuminata tra alti tralicci al crepuscolo.
    sklearn_china.jpg: Una pagoda cinese a più piani svetta tra gli alberi con un lago sullo sfondo.
    mdn_elephant.jpg: La sagoma di un elefante alza la proboscide al tramonto sotto uno stormo di uccelli.
    mdn_surfer.jpg: Un surfista con la muta nera cavalca una grande onda turchese a braccia aperte.
    mx_nikon_d40_phonebox.jpg: Una cabina telefonica rossa in stile britannico si trova sul marciapiede davanti a un edificio.
    coco_14473.jpg: Un trenino rosso e nero passa accanto a figurine di operai vestiti di arancione.
    coco_15746.jpg: Un idrante rosso con tappi neri spunta dall'erba davanti a una casa bianca.
  ru:
    skimage_astronaut.png: Улыбающаяся женщина-астронавт в оранжевом скафандре позирует со шлемом на фоне американского флага и модели шаттла.
    skimage_chelsea.png: Полосатая кошка с зелёными глазами и длинными белыми усами внимательно смотрит в сторону.
    skimage_coffee.png: Чашка кофе стоит на красном блюдце с металлической ложкой на деревянном столе.
    skimage_rocket.jpg: Белая ракета стоит на освещённой стартовой площадке между высокими мачтами в сумерках.
    sklearn_china.jpg: Многоярусная китайская пагода возвышается над зелёными деревьями, а за ней виднеется большое озеро.
    mdn_elephant.jpg: Силуэт слона с поднятым хоботом виден на фоне заката и стаи летящих птиц.
    mdn_surfer.jpg: Сёрфер в чёрном гидрокостюме скользит по большой бирюзовой волне, раскинув руки в стороны.
    mx_nikon_d40_phonebox.jpg: Красная телефонная будка в британском стиле стоит на тротуаре перед зданием с большими окнами.
    coco_14473.jpg: Красно-чёрный игрушечный поезд стоит на рельсах рядом с фигурками рабочих в оранжевой одежде.
    coco_15746.jpg: Красный пожарный гидрант с чёрными крышками стоит в зелёной траве перед белым домом.
  zh:
    skimage_astronaut.png: 一位身穿橙色宇航服的女宇航员面带微笑，身旁有头盔和美国国旗。
    skimage_chelsea.png: 一只长着绿色眼睛和白色胡须的虎斑猫正专注地望向一旁。
    skimage_coffee.png: 木桌上放着一杯浓缩咖啡，红色的碟子上还有一把金属小勺。
    skimage_rocket.jpg: 暮色中，一枚白色火箭矗立在亮着灯的发射台上，周围是高高的铁塔。
    sklearn_china.jpg: 一座多层的中式楼阁耸立在绿树之间，远处是宽阔的湖面。
    mdn_elephant.jpg: 夕阳下，一头大象的剪影高高扬起鼻子，成群的鸟儿飞过天空。
    mdn_surfer.jpg: 一名身穿黑色潜水服的冲浪者张开双臂，在碧绿的巨浪中滑行。
    mx_nikon_d40_phonebox.jpg: 一座带有许多小玻璃窗的红色英式电话亭立在楼前的人行道上。
    coco_14473.jpg: 一列红黑相间的模型火车停在轨道上，旁边站着穿橙色衣服的工人小人偶。
    coco_15746.jpg: 一个带黑色盖子的红色消防栓立在草地上，后面是一栋白色的房子。
  ja:
    skimage_astronaut.png: オレンジ色の宇宙服を着た女性飛行士が、星条旗の横でヘルメットと共に微笑んでいる。
    skimage_chelsea.png: 緑色の目と白いひげを持つトラ猫が、じっと横の方を見つめている。
    skimage_coffee.png: 木のテーブルの上に、スプーンを添えたコーヒーカップと赤い受け皿が置かれている。
    skimage_rocket.jpg: 薄暗い空の下、白いロケットが鉄塔に囲まれた発射台に立っている。
    sklearn_china.jpg: 緑の木々の間に中国風の楼閣がそびえ、その奥に大きな湖が広がっている。
    mdn_elephant.jpg: 夕焼け空を鳥の群れが飛び、鼻を高く上げた象のシルエットが浮かんでいる。
    mdn_surfer.jpg: 黒いウェットスーツのサーファーが、両腕を広げて青緑色の大きな波に乗っている。
    mx_nikon_d40_phonebox.jpg: 建物の前の歩道に、小さな窓が並ぶイギリス風の赤い電話ボックスが立っている。
    coco_14473.jpg: 赤と黒の模型列車のそばに、オレンジ色の服を着た作業員の人形が並んでいる。
    coco_15746.jpg: 白い家の前の草むらに、黒いキャップの付いた赤い消火栓が立っている。
  ko:
    skimage_astronaut.png: 주황색 우주복을 입은 여성 우주비행사가 미국 국기 옆에서 헬멧과 함께 환하게 웃고 있다.
    skimage_chelsea.png: 초록색 눈과 길고 하얀 수염을 가진 줄무늬 고양이가 옆을 가만히 바라보고 있다.
    skimage_coffee.png: 나무 탁자 위에 커피 한 잔이 작은 숟가락과 함께 붉은 받침에 놓여 있다.
    skimage_rocket.jpg: 어두운 푸른 하늘 아래 하얀 로켓이 높은 철탑 사이의 발사대에 서 있다.
    sklearn_china.jpg: 여러 층의 중국식 누각이 푸른 나무들 위로 솟아 있고 뒤에는 넓은 호수가 보인다.
    mdn_elephant.jpg: 새들이 날아가는 노을 진 하늘을 배경으로 코를 높이 든 코끼리의 실루엣이 보인다.
    mdn_surfer.jpg: 검은 잠수복을 입은 서퍼가 두 팔을 벌린 채 커다란 청록색 파도를 타고 있다.
    mx_nikon_d40_phonebox.jpg: 작은 유리창이 많은 빨간 영국식 공중전화 부스가 건물 앞 인도에 서 있다.
    coco_14473.jpg: 빨간색과 검은색의 모형 기차 옆에 주황색 옷을 입은 작업자 인형들이 서 있다.
    coco_15746.jpg: 검은 마개가 달린 빨간 소화전이 하얀 집 앞의 푸른 풀밭에 서 있다.
  ar:
    skimage_astronaut.png: رائدة فضاء مبتسمة ترتدي بدلة برتقالية وتظهر مع خوذتها بجانب العلم الأمريكي.
    skimage_chelsea.png: قطة مخططة ذات عينين خضراوين وشوارب بيضاء طويلة تنظر بانتباه إلى الجانب.
    skimage_coffee.png: فنجان قهوة مع ملعقة معدنية صغيرة على صحن أحمر فوق طاولة خشبية.
    skimage_rocket.jpg: صاروخ أبيض يقف على منصة إطلاق مضاءة بين أبراج معدنية تحت سماء زرقاء داكنة.
    sklearn_china.jpg: برج صيني تقليدي متعدد الطوابق يرتفع بين الأشجار الخضراء وخلفه بحيرة واسعة.
    mdn_elephant.jpg: ظل فيل يرفع خرطومه عند غروب الشمس بينما تحلق الطيور في السماء.
    mdn_surfer.jpg: راكب أمواج يرتدي بدلة سوداء ينزلق على موجة فيروزية كبيرة وذراعاه ممدودتان.
    mx_nikon_d40_phonebox.jpg: كشك هاتف أحمر على الطراز البريطاني يقف على الرصيف أمام أحد المباني.
    coco_14473.jpg: نموذج قطار أحمر وأسود على السكة بجانب مجسمات صغيرة لعمال بملابس برتقالية.
    coco_15746.jpg: صنبور إطفاء أحمر بأغطية سوداء يقف وسط العشب الأخضر أمام منزل أبيض.
  hi:
    skimage_astronaut.png: नारंगी स्पेस सूट पहने एक महिला अंतरिक्ष यात्री अमेरिकी झंडे के पास मुस्कुरा रही है।
    skimage_chelsea.png: हरी आँखों और सफ़ेद मूँछों वाली एक धारीदार बिल्ली ध्यान से एक ओर देख रही है।
    skimage_coffee.png: लकड़ी की मेज़ पर लाल तश्तरी में कॉफ़ी का कप और एक चम्मच रखा है।
    skimage_rocket.jpg: गहरे नीले आसमान के नीचे ऊँचे टावरों के बीच एक सफ़ेद रॉकेट खड़ा है।
    sklearn_china.jpg: हरे पेड़ों के बीच एक बहुमंज़िला चीनी पगोडा है और पीछे बड़ी झील दिखती है।
    mdn_elephant.jpg: सूर्यास्त के समय एक हाथी सूँड उठाए खड़ा है और आसमान में पक्षी उड़ रहे हैं।
    mdn_surfer.jpg: काला सूट पहने एक सर्फ़र बाँहें फैलाकर बड़ी फ़िरोज़ी लहर पर सर्फ़िंग कर रहा है।
    mx_nikon_d40_phonebox.jpg: एक इमारत के सामने फुटपाथ पर छोटी खिड़कियों वाला लाल टेलीफ़ोन बूथ खड़ा है।
    coco_14473.jpg: लाल और काली खिलौना रेलगाड़ी के पास नारंगी कपड़ों वाले मज़दूरों की छोटी मूर्तियाँ खड़ी हैं।
    coco_15746.jpg: सफ़ेद घर के सामने हरी घास में काले ढक्कनों वाला लाल फ़ायर हाइड्रेंट लगा है।
  th:
    skimage_astronaut.png: นักบินอวกาศหญิงสวมชุดสีส้มยิ้มอยู่ข้างธงชาติอเมริกาพร้อมหมวกของเธอ
    skimage_chelsea.png: แมวลายที่มีดวงตาสีเขียวและหนวดยาวสีขาวกำลังมองไปด้านข้าง
    skimage_coffee.png: ถ้วยกาแฟและช้อนคันเล็กวางอยู่บนจานรองสีแดงบนโต๊ะไม้
    skimage_rocket.jpg: จรวดสีขาวตั้งอยู่บนฐานปล่อยระหว่างเสาเหล็กสูงใต้ท้องฟ้าสีน้ำเงินเข้ม
    sklearn_china.jpg: เจดีย์จีนหลายชั้นตั้งอยู่ท่ามกลางต้นไม้สีเขียวโดยมีทะเลสาบกว้างอยู่ด้านหลัง
    mdn_elephant.jpg: เงาของช้างกำลังชูงวงในยามพระอาทิตย์ตกขณะที่ฝูงนกบินอยู่บนท้องฟ้า
    mdn_surfer.jpg: นักโต้คลื่นสวมชุดสีดำกำลังกางแขนโต้คลื่นลูกใหญ่สีเขียวอมฟ้า
    mx_nikon_d40_phonebox.jpg: ตู้โทรศัพท์สีแดงแบบอังกฤษที่มีช่องกระจกเล็กตั้งอยู่บนทางเท้าหน้าอาคาร
    coco_14473.jpg: รถไฟจำลองสีแดงดำอยู่บนรางข้างหุ่นคนงานตัวเล็กที่สวมชุดสีส้ม
    coco_15746.jpg: หัวจ่ายน้ำดับเพลิงสีแดงที่มีฝาสีดำตั้งอยู่บนสนามหญ้าหน้าบ้านสีขาว
  tr:
    skimage_astronaut.png: Turuncu uzay giysili bir kadın astronot, Amerikan bayrağının yanında kaskıyla gülümseyerek poz veriyor.
    skimage_chelsea.png: Yeşil gözlü ve uzun beyaz bıyıklı bir tekir kedi dikkatle yan tarafa bakıyor.
    skimage_coffee.png: Ahşap masanın üzerindeki kırmızı tabakta bir fincan kahve ve küçük bir kaşık duruyor.
    skimage_rocket.jpg: Beyaz bir roket, koyu mavi gökyüzünün altında yüksek kuleler arasındaki fırlatma rampasında duruyor.
    sklearn_china.jpg: Çok katlı bir Çin pagodası yeşil ağaçların arasında yükseliyor, arkasında geniş bir göl uzanıyor.
    mdn_elephant.jpg: Gün batımında hortumunu kaldıran bir filin silueti görünüyor ve gökyüzünde kuşlar uçuyor.
    mdn_surfer.jpg: Siyah giysili bir sörfçü kollarını açarak büyük turkuaz bir dalganın üzerinde kayıyor.
    mx_nikon_d40_phonebox.jpg: Küçük camları olan İngiliz tarzı kırmızı bir telefon kulübesi binanın önündeki kaldırımda duruyor.
    coco_14473.jpg: Kırmızı ve siyah bir maket trenin yanında turuncu giysili küçük işçi figürleri duruyor.
    coco_15746.jpg: Siyah kapaklı kırmızı bir yangın musluğu, beyaz bir evin önündeki yeşil çimlerde duruyor.
  vi:
    skimage_astronaut.png: Một nữ phi hành gia mặc bộ đồ màu cam mỉm cười bên lá cờ Mỹ.
    skimage_chelsea.png: Một con mèo vằn có đôi mắt xanh lục và ria trắng đang nhìn sang bên.
    skimage_coffee.png: Một tách cà phê cùng chiếc thìa nằm trên đĩa đỏ đặt trên bàn gỗ.
    skimage_rocket.jpg: Một tên lửa trắng đứng trên bệ phóng giữa các tháp thép dưới bầu trời xanh thẫm.
    sklearn_china.jpg: Một ngôi tháp Trung Hoa nhiều tầng vươn lên giữa cây xanh, phía sau là hồ rộng.
    mdn_elephant.jpg: Bóng một con voi giơ cao vòi lúc hoàng hôn trong khi đàn chim bay trên trời.
    mdn_surfer.jpg: Một người lướt sóng mặc đồ đen dang tay trên con sóng lớn màu xanh ngọc.
    mx_nikon_d40_phonebox.jpg: Một bốt điện thoại màu đỏ kiểu Anh đứng trên vỉa hè trước tòa nhà.
    coco_14473.jpg: Một đoàn tàu mô hình màu đỏ đen nằm cạnh các tượng công nhân mặc đồ cam.
    coco_15746.jpg: Một trụ cứu hỏa màu đỏ có nắp đen đứng trên bãi cỏ trước ngôi nhà trắng.
  id:
    skimage_astronaut.png: Seorang astronaut wanita berbaju oranye tersenyum bersama helmnya di samping bendera Amerika.
    skimage_chelsea.png: Seekor kucing belang bermata hijau dan berkumis putih panjang sedang menatap ke samping.
    skimage_coffee.png: Secangkir kopi dan sendok kecil terletak di piring merah di atas meja kayu.
    skimage_rocket.jpg: Sebuah roket putih berdiri di landasan peluncuran di antara menara besi di bawah langit biru tua.
    sklearn_china.jpg: Sebuah pagoda Tiongkok bertingkat menjulang di antara pepohonan dengan danau luas di belakangnya.
    mdn_elephant.jpg: Siluet seekor gajah mengangkat belalainya saat matahari terbenam sementara burung-burung terbang di langit.
    mdn_surfer.jpg: Seorang peselancar berpakaian hitam meluncur di ombak besar berwarna toska dengan tangan terentang.
    mx_nikon_d40_phonebox.jpg: Sebuah bilik telepon merah bergaya Inggris berdiri di trotoar di depan gedung.
    coco_14473.jpg: Kereta miniatur merah dan hitam berada di rel dekat patung-patung pekerja berbaju oranye.
    coco_15746.jpg: Sebuah hidran merah bertutup hitam berdiri di rumput hijau di depan rumah putih.
  pl:
    skimage_astronaut.png: Uśmiechnięta astronautka w pomarańczowym skafandrze pozuje z hełmem obok amerykańskiej flagi i modelu wahadłowca.
    skimage_chelsea.png: Pręgowany kot o zielonych oczach i długich białych wąsach uważnie patrzy w bok.
    skimage_coffee.png: Filiżanka kawy stoi na czerwonym spodku z metalową łyżeczką na drewnianym stole.
    skimage_rocket.jpg: Biała rakieta stoi na oświetlonej wyrzutni między wysokimi masztami pod ciemnoniebieskim niebem.
    sklearn_china.jpg: Wielopiętrowa chińska pagoda wznosi się nad zielonymi drzewami, a za nią widać jezioro.
    mdn_elephant.jpg: Sylwetka słonia z uniesioną trąbą rysuje się na tle zachodu słońca i lecących ptaków.
    mdn_surfer.jpg: Surfer w czarnej piance płynie z rozłożonymi rękami na wielkiej turkusowej fali.
    mx_nikon_d40_phonebox.jpg: Czerwona budka telefoniczna w brytyjskim stylu stoi na chodniku przed budynkiem z dużymi oknami.
    coco_14473.jpg: Czerwono-czarny model pociągu stoi na torach obok figurek robotników w pomarańczowych ubraniach.
    coco_15746.jpg: Czerwony hydrant z czarnymi pokrywami stoi w zielonej trawie przed białym domem.
